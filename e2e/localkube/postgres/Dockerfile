# A stand-in for the official Postgres image, from Debian's packages, because localkube pulls none.
# It has Debian's version, whatever its tag. Of that image's variables, it knows only
# POSTGRES_PASSWORD.
FROM python:3.14-slim-bookworm
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends postgresql-15 \
 && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/15
ENV PATH=/usr/lib/postgresql/15/bin:$PATH PGDATA=/var/lib/postgresql/data
USER postgres
CMD echo "$POSTGRES_PASSWORD" > /tmp/password && initdb --pwfile=/tmp/password --no-sync \
 && echo "host all all all scram-sha-256" >> "$PGDATA/pg_hba.conf" && exec postgres -h '*'
