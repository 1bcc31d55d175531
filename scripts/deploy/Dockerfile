# Build from the repository root: docker build -f scripts/deploy/Dockerfile -t localhost/kvnode .
FROM python:3.14-trixie AS build
# Set to 0 for a pure Python build, which builds faster but runs slower.
ARG KVNODE_COMPILE=1
WORKDIR /source
COPY pyproject.toml hatch_build.py requirements.lock README.md LICENSE ./
COPY client client
COPY kvnode kvnode
# The lock file also lists development tools, so use it only as version constraints.
RUN sed -n '/^[a-z]/s/ \\$//p' requirements.lock > constraints.txt \
    && python -m venv /opt/kvnode \
    && /opt/kvnode/bin/pip install --quiet --no-cache-dir --constraint constraints.txt .

FROM python:3.14-slim-trixie
# A new volume inherits the owner and mode of its mount point.
RUN useradd --uid 10001 --user-group --home-dir /var/lib/kvnode --shell /usr/sbin/nologin kvnode \
    && install -d -o kvnode -g kvnode -m 700 /var/lib/kvnode /etc/kvnode/certs
COPY --from=build /opt/kvnode /opt/kvnode
ENV PATH=/opt/kvnode/bin:/usr/local/bin:/usr/bin:/bin
# `kvnode restore -` and `kvnode salvage` need a temporary directory, and only the data volume is writable.
ENV TMPDIR=/var/lib/kvnode
# Mount the directory of cluster.toml here. A node writes only under /var/lib/kvnode, so it can run with --read-only.
WORKDIR /etc/kvnode
USER 10001:10001
EXPOSE 7401 9401
# Without -I, a file such as email.py beside cluster.toml would be imported in place of the standard module.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["python", "-I", "-c", \
    "import http.client as h; c = h.HTTPConnection('127.0.0.1:9401'); c.request('GET', '/readyz'); exit(c.getresponse().status != 200)"]
ENTRYPOINT ["kvnode"]
CMD ["--help"]
