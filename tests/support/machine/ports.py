"""Free ports on loopback."""

import socket


def free_port() -> int:
    """A port for a server that starts soon. A closed connection keeps the port in TIME_WAIT, so for
    a minute the kernel gives it to no other test; a server that sets SO_REUSEADDR can bind it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        with socket.create_connection(address):
            listener.accept()[0].close()  # The end that closes first enters TIME_WAIT.
    port: int = address[1]
    return port
