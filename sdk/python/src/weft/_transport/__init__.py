"""gRPC over HTTP/2 on asyncio, for the SDK's own calls.

grpcio's native threads do not survive `fork`, and freeze under gevent. This transport has no threads. The reasons are
in docs/adr/022-python-transport.md.
"""
