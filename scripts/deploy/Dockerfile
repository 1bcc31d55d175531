# From the top of the repository: docker build -f scripts/deploy/Dockerfile -t localhost/kvnode .
FROM python:3.11-bookworm AS build
# 0 leaves it pure Python, which builds faster and runs slower.
ARG KVNODE_COMPILE=1
WORKDIR /source
COPY pyproject.toml hatch_build.py requirements.lock cluster.toml README.md LICENSE ./
COPY client client
COPY kvnode kvnode
# The lock file has the developers' tools too, so it gives only the versions.
RUN sed -n '/^[a-z]/s/ \\$//p' requirements.lock > constraints.txt \
    && python -m venv /opt/kvnode \
    && /opt/kvnode/bin/pip install --quiet --no-cache-dir --constraint constraints.txt '.[gateway]'

FROM python:3.11-slim-bookworm
# A new volume takes owner and mode from the directory that it is mounted on.
RUN useradd --uid 10001 --user-group --home-dir /var/lib/kvnode --shell /usr/sbin/nologin kvnode \
    && install -d -o kvnode -g kvnode -m 700 /var/lib/kvnode /etc/kvnode/certs
COPY --from=build /opt/kvnode /opt/kvnode
ENV PATH=/opt/kvnode/bin:/usr/local/bin:/usr/bin:/bin
# Commands find the cluster.toml that is mounted here.  A node writes only below /var/lib/kvnode: run it --read-only.
WORKDIR /etc/kvnode
USER 10001:10001
EXPOSE 7401 9401
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["python", "-c", \
    "import http.client as h; c = h.HTTPConnection('127.0.0.1:9401'); c.request('GET', '/readyz'); exit(c.getresponse().status != 200)"]
ENTRYPOINT ["kvnode"]
CMD ["--help"]
