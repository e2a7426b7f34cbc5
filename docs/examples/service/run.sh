#!/bin/sh
# Start the API and two workers on an empty database: pg_virtualenv -t run.sh [PORT]
set -e
export PGCLIENTENCODING=UTF8  # in the C locale, psycopg would return text as bytes
example=$(realpath "$(dirname "$0")")
psql -q -v ON_ERROR_STOP=1 -f "$example/schema.sql"
state=$(mktemp -d)
cd "$state"
cp "$example/distjob.yaml" .  # the store is created beside the settings
python "$example/worker.py" & first=$!
python "$example/worker.py" & second=$!
trap 'kill $first $second || true; wait; rm -r "$state"' EXIT
trap exit INT TERM
python -m uvicorn --app-dir "$example" api:app --port "${1:-8000}"
