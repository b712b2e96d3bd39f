# A node, a gateway and hourly backups, and with COMPOSE_PROFILES=archive also Postgres.
# docs/operating/cluster.md shows how to make the image and the file .env.
name: contextstore

x-ours: &ours
  image: contextstore:0.7.0
  pull_policy: never # Nothing is published yet, so this name could be anyone's.
  restart: unless-stopped

services:
  node:
    <<: *ours
    environment:
      CONTEXTSTORE_API_KEYS: ${APP_KEY:?write the file .env},${ADMIN_KEY:?write the file .env}=read+write+admin
      CONTEXTSTORE_ARCHIVE_POSTGRES: ${POSTGRES_PASSWORD:+postgresql://postgres:${POSTGRES_PASSWORD}@postgres:5432/postgres}
      CONTEXTSTORE_ARCHIVE_SCHEMA: ${ARCHIVE_SCHEMA:-contextstore}
    ports: ["127.0.0.1:4000:4000"]
    volumes: ["data:/var/lib/contextstore"]
    stop_grace_period: 30s
    healthcheck:
      test: python3 -c "import urllib.request as u; u.urlopen('http://localhost:4000/health/ready')"
      interval: 5s
      start_period: 30m # A start replays the log, and may migrate the files.

  gateway:
    <<: *ours
    command: [gateway, --host=, "--url=http://node:4000", "--upstream=${UPSTREAM:?write the file .env}"]
    environment:
      UPSTREAM_API_KEY: ${UPSTREAM_API_KEY:-}
      CONTEXTSTORE_GATEWAY_CONTEXT_TOKENS: ${CONTEXT_TOKENS:-}
      CONTEXTSTORE_GATEWAY_SECRET_FILE: /var/lib/contextstore/gateway.secret
    ports: ["127.0.0.1:4080:4080"]
    volumes: ["gateway:/var/lib/contextstore"]
    extra_hosts: ["host.docker.internal:host-gateway"]
    stop_grace_period: 130s # Running answers get two minutes.
    healthcheck: # It is unhealthy if it does not reach the model or the node.
      test: python3 -c "import urllib.request as u; u.urlopen('http://localhost:4080/health/dependencies')"
    depends_on: {node: {condition: service_healthy}}

  backups: &backups
    <<: *ours
    init: true
    entrypoint: [sh, -c]
    command:
      - |
        while :; do
          if contextstore backup create "$$DESTINATION" --quiet &&
            contextstore backup prune "$$DESTINATION" --keep-last 24 --keep-for 7d
          then rm -f /tmp/failed; sleep 3600
          else touch /tmp/failed; sleep 300
          fi
        done
    environment:
      CONTEXTSTORE_URL: http://node:4000
      CONTEXTSTORE_API_KEY: ${ADMIN_KEY}
      DESTINATION: ${BACKUP_DESTINATION:-/var/backups/contextstore}
      # A restore at this site carries on with these backups. Anywhere else it is a copy.
      CONTEXTSTORE_SITE: ${SITE:-compose}
      # For a bucket. They come from .env, if it has them.
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      AWS_REGION:
      AWS_ENDPOINT_URL:
    volumes: ["backups:/var/backups/contextstore"]
    healthcheck: # It is unhealthy if the last attempt has failed.
      test: [CMD, test, "!", -f, /tmp/failed]
      retries: 1
    depends_on: {node: {condition: service_healthy}}

  # Saves the records of erasures, so that a restore repeats them even if the node's data is lost.
  erasures:
    <<: *backups
    command:
      - |
        while :; do
          if contextstore backup erasures "$$DESTINATION"
          then rm -f /tmp/failed
          else touch /tmp/failed
          fi
          sleep 300
        done
    # A restore first reads the newest records from the stopped node's data.
    volumes: ["backups:/var/backups/contextstore", "data:/var/lib/contextstore:ro"]

  postgres:
    profiles: [archive]
    # Postgres cannot open the data of another major version. An .env without one has data of 17.
    image: postgres:${POSTGRES_VERSION:-17}
    restart: unless-stopped
    environment:
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:-}
      PGDATA: /data # The image's default differs between its versions.
    volumes: ["postgres:/data"]

volumes:
  data:
  gateway:
  backups:
  postgres:
