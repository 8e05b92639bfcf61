"""A TCP relay that stands in for a NAT gateway or a proxy, and whose link can be cut."""

import contextlib
import select
import socket
import socketserver
import threading


class Relay(socketserver.ThreadingTCPServer):
    """Forwards connections to `target`. While `is_cut` is set, it silently drops all data.

    If `holds_next_write` is set, it keeps one small write for `release` and disconnects its client.
    """

    daemon_threads = True

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), None)
        host, port = target.rsplit(":", 1)
        self.target, self.is_cut = (host, int(port)), False
        self.holds_next_write, self.held = False, None
        self.address = "{}:{}".format(*self.server_address)
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def finish_request(self, client, _address):
        with contextlib.suppress(OSError), socket.create_connection(self.target) as node:
            while True:
                for source in select.select([client, node], [], [])[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    if self.holds_next_write and data.startswith((b"PUT ", b"DELETE ", b"POST ")):
                        self.holds_next_write, self.held = False, data
                        return
                    if not self.is_cut:
                        (node if source is client else client).sendall(data)

    def release(self, timeout):
        """Delivers the held write, and waits until the node has processed it."""
        with socket.create_connection(self.target, timeout) as node:
            node.sendall(self.held)
            assert node.recv(1), "the node did not respond"

    def __exit__(self, *_exception):
        self.shutdown()
        self.server_close()
