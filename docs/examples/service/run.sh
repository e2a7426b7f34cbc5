#!/bin/sh
# Start the API and two workers on an empty database: pg_virtualenv -t run.sh [PORT]
set -e
export PGCLIENTENCODING=UTF8  # in the C locale, psycopg would return text as bytes
cd "$(dirname "$0")"
psql -q -v ON_ERROR_STOP=1 -f schema.sql
STATE=$(mktemp -d)
export STATE
python worker.py & first=$!
python worker.py & second=$!
trap 'kill $first $second || true; wait; rm -r "$STATE"' EXIT
trap exit INT TERM
python -m uvicorn api:app --port "${1:-8000}"
