"""The Dockerfiles of the images that only tests need."""

NEXT_VERSION = "0.7.1"
POSTGRES_PROGRAMS = "/opt/postgres"
MINIO_DOCKERFILE = "FROM scratch\nCOPY minio /usr/bin/minio\n"


def postgres_dockerfile(base: str) -> str:
    return f"""FROM {base}
USER 0
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends postgresql \\
 && ln -s /usr/lib/postgresql/*/bin {POSTGRES_PROGRAMS} && rm -rf /var/lib/apt/lists/*
USER 10001:10001
"""


def next_dockerfile(image: str, levels: int = 1) -> str:
    """A Dockerfile for the same program with a newer version number, which the status then
    shows, and a feature level that is higher by `levels`."""
    # `contextstore --version` and the nodes' reports read this metadata.
    folder = "import importlib.metadata as m; print(m.distribution('contextstore-server')._path)"
    command = (
        f"sed -i 's/^Version: .*/Version: {NEXT_VERSION}/' $(python3 -c \"{folder}\")/METADATA"
    )
    module = "import context_node.state.shard.commands as c"
    level = (
        f"sed -i 's/^NEWEST: Final = /&{levels} + /' $(python3 -c \"{module}; print(c.__file__)\")"
        f' && python3 -c "{module}; assert c.NEWEST > 1"'
    )
    return (
        f"FROM {image}\nUSER 0\n"
        f"RUN {level}\n"
        f"RUN {command} && contextstore --version | grep -F {NEXT_VERSION}\n"
        "USER 10001:10001\n"
    )
