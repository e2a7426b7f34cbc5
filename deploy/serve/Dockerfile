# An image of the `distjob` command with all backends. It runs `distjob serve` by default, on all
# addresses of the container, so publish the port only on loopback. Its user needs the group that may
# read the settings and their secrets. docs/howto/deploy-controller.md has the commands.
#
# Without access to a registry, run "deploy/build-images.sh python" and build with
# --build-arg BASE=distjob-python:debian.
ARG BASE=docker.io/library/python:3.15-slim-trixie

FROM ${BASE} AS build
WORKDIR /src
COPY pyproject.toml hatch_build.py README.md LICENSE ./
COPY distjob distjob
COPY backends backends
RUN python3 -m venv /opt/distjob && /opt/distjob/bin/pip install --no-cache-dir ".[all]"

FROM ${BASE}
# As process 1, Python would discard a SIGTERM for which it has no handler, so tini is the init
# process. A base without apt must have tini already, as distjob-python:debian does.
RUN command -v tini || (apt-get update && apt-get install -y --no-install-recommends tini \
    && rm -rf /var/lib/apt/lists/*)
COPY --from=build /opt/distjob /opt/distjob
ENV PATH=/opt/distjob/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    DISTJOB_CONFIG=/etc/distjob/distjob.yaml \
    DISTJOB_SERVE_HOST=0.0.0.0
EXPOSE 8642
USER 65532:65532
HEALTHCHECK --interval=10s --timeout=3s --start-period=5s CMD ["python3", "-c", \
    "import urllib.request as u; u.urlopen('http://127.0.0.1:8642/healthz', timeout=2)"]
# With -s, tini also works if the container has another process 1.
ENTRYPOINT ["tini", "-s", "--", "distjob"]
CMD ["serve"]
