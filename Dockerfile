# One image for nodes (`serve`), gateways (`gateway`) and the operator (`operator`).
#
#   docker build -t contextstore .
#
# BUILDER builds the wheels of the server, the library and the Python client. It fetches Rust 1.100
# and a linker if it lacks them. With WHEEL=given, the wheels in build/wheel/ (`make wheel`) are used
# instead.
ARG BASE=docker.io/library/python:3.14-slim-bookworm
ARG BUILDER=docker.io/library/python:3.14-slim-bookworm

FROM ${BUILDER} AS wheel
ARG WHEEL=built
WORKDIR /src
COPY . .
RUN if [ "$WHEEL" = built ]; then \
      apt-get update && apt-get install -y --no-install-recommends make \
      && make wheel; \
    fi

FROM ${BASE}
ARG VERSION=dev
LABEL org.opencontainers.image.title="Context Store" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.licenses="Apache-2.0"
# Kubernetes checks the numeric user id (runAsNonRoot).
RUN useradd --uid 10001 --user-group --no-create-home --home-dir /tmp --shell /usr/sbin/nologin contextstore \
 && install -d -o 10001 -g 10001 /var/lib/contextstore /var/backups/contextstore
COPY requirements/operator.lock /tmp/
RUN pip install --no-cache-dir --require-hashes -r /tmp/operator.lock \
 && rm /tmp/operator.lock
COPY --from=wheel /src/build/wheel /tmp/wheels
RUN pip install --no-cache-dir --no-deps /tmp/wheels/*.whl && rm -rf /tmp/wheels && contextstore --version
USER 10001:10001
# OpenShift chooses another user, without an entry in /etc/passwd. kopf then needs a name.
ENV USER=contextstore HOME=/tmp
ENV PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
# Here and not in the operator, which also runs older images that lack this setting.
ENV CONTEXTSTORE_DUAL_STACK=true
EXPOSE 4000 4001
VOLUME /var/lib/contextstore
ENTRYPOINT ["contextstore"]
CMD ["serve", "--host=0.0.0.0", "--data-dir=/var/lib/contextstore"]
