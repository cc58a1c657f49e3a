"""A forecast that takes its time: python3 forecast.py PORT NODE

It accepts each event at once, and finishes it later: through the node whose Thrift port is NODE, by the event's token.
"""

import sys
import threading

import thriftpy2
from thriftpy2.rpc import make_client, make_server
from thriftpy2.transport import TFramedTransportFactory

PORT, NODE = int(sys.argv[1]), int(sys.argv[2])
TAKES_S = 1.5
weft = thriftpy2.load("../../proto/thrift/weft.thrift", module_name="weft_thrift")


class Handler:
    def handle(self, event, context):
        threading.Timer(TAKES_S, finish, [event, context.token]).start()
        return weft.HandleResult(verdict=weft.Verdict.ACCEPTED)


def finish(event, token):
    """Replies, and says that the event is handled: if this program had died before, it would come again."""
    node = make_client(weft.Weft, "127.0.0.1", NODE)
    node.reply(event.headers["weft-reply-to"], weft.Event(data=f"{event.id or 'question'}: tea will cost more".encode()))
    node.finishEvent(token, weft.HandleResult())
    node.close()


framed = TFramedTransportFactory()
server = make_server(weft.EventHandler, Handler(), "127.0.0.1", PORT, trans_factory=framed, client_timeout=None)
print("serving", flush=True)
server.serve()
