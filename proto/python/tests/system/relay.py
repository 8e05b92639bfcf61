"""A TCP relay that stands in for a NAT gateway or a proxy, and whose link can be cut."""

import contextlib
import select
import socket
import socketserver
import threading


class Relay(socketserver.ThreadingTCPServer):
    """Forwards connections to `target`. While `is_cut` is set, it silently drops all data."""

    daemon_threads = True

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), None)
        host, port = target.rsplit(":", 1)
        self.target, self.is_cut = (host, int(port)), False
        self.address = "{}:{}".format(*self.server_address)
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def finish_request(self, client, _address):
        with contextlib.suppress(OSError), socket.create_connection(self.target) as node:
            while True:
                for source in select.select([client, node], [], [])[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    if not self.is_cut:
                        (node if source is client else client).sendall(data)

    def __exit__(self, *_exception):
        self.shutdown()
        self.server_close()
