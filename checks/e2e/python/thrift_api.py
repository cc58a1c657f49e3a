"""Weft's own API for Thrift clients, by thriftpy2, which loads the IDL as it is. Prints a line {"case", "passed", "why"} for each case."""

import argparse
import json
import socket
import threading
import time

import thriftpy2
from thriftpy2.rpc import make_client, make_server

TIMEOUT_MS = 120_000


class Api:
    """The module of the IDL, and clients of some nodes in turn."""

    def __init__(self, idl, addresses, spoiled):
        self.idl = thriftpy2.load(idl, module_name="weft_thrift")
        self.addresses, self.spoiled = addresses, spoiled

    def connect(self, node=0):
        host, port = self.addresses[node % len(self.addresses)].rsplit(":", 1)
        return make_client(self.idl.Weft, host, int(port), timeout=TIMEOUT_MS)

    def poll(self, client, group, events_max=10):
        """Asks until there are events."""
        request = self.idl.PollRequest(topic="pets", group=group, events_max=events_max, wait_ms=20_000)
        deadline = time.monotonic() + TIMEOUT_MS / 1000
        while not (taken := client.poll(request)):
            assert time.monotonic() < deadline, f"nothing comes to the group {group}"
        return taken


def pings(api):
    for node in range(len(api.addresses)):
        assert api.connect(node).ping() is None


def publishes(api):
    client, idl = api.connect(), api.idl
    client.createTopic(idl.Topic(name="pets", partitions=2))
    receipt = client.publish("pets", idl.Event(key=b"cat", data=b"0", headers={"a": "b"}))
    assert (receipt.offset, receipt.ack) == (0, idl.Ack.COMMITTED), receipt
    events = [idl.Event(key=b"cat", data=str(number).encode()) for number in range(1, 4)]
    if api.spoiled:
        events.reverse()
    results = client.publishMany(idl.PublishRequest(topic="pets", events=events))
    assert [result.receipt.offset for result in results] == [1, 2, 3], results
    deadline = time.monotonic() + TIMEOUT_MS / 1000
    # An owner that does not answer in time says nothing.
    while None in (ends := [partition.end_offset for partition in client.describeTopic("pets").partitions]):
        assert time.monotonic() < deadline, ends
    assert sum(ends) == 4, ends


def refuses(api):
    client, idl = api.connect(), api.idl
    try:
        client.publish("nowhere", idl.Event(data=b""))
        raise AssertionError("a topic that is not there took an event")
    except idl.WeftError as error:
        assert (error.code, error.retry_rule) == (idl.ErrorCode.UNKNOWN_TOPIC, idl.Retry.NEVER), error
        assert "nowhere" in error.message, error


def consumes(api):
    """What a client leaves behind goes to another one, at another node, at once."""
    first, second = api.connect(0), api.connect(1)
    taken = api.poll(first, "py", 1)
    assert [(delivery.event.data, delivery.attempt) for delivery in taken] == [(b"0", 1)], taken
    assert taken[0].event.headers == {"a": "b"}, taken
    first.ack([delivery.token for delivery in taken])
    taken = api.poll(first, "py", 1)
    assert taken[0].event.data == b"1", taken
    began = time.monotonic()
    first.close()
    again = api.poll(second, "py", 1)
    assert again[0].event.data == b"1", again
    assert time.monotonic() - began < 25, "it took as long as an ack deadline"
    second.nack([again[0].token], 1, "not now")
    done, attempts = [], []
    while len(done) < 3:
        taken = api.poll(second, "py")
        second.ack([delivery.token for delivery in taken])
        done += [delivery.event.data for delivery in taken]
        attempts += [delivery.attempt for delivery in taken]
    assert done == [b"1", b"2", b"3"], done
    assert attempts[0] > 1, attempts


def acks_and_publishes(api):
    """An ack with an invalid output has no effect, and a repeated ack publishes nothing again."""
    client, idl = api.connect(), api.idl
    client.createTopic(idl.Topic(name="fed", partitions=1))
    token = api.poll(client, "feeders", 1)[0].token

    def ack(topic):
        wanted = [("fed", b"first"), (topic, b"second")]
        outputs = [idl.Output(topic=name, event=idl.Event(data=data)) for name, data in wanted]
        try:
            client.ackAndPublish([idl.AckPublish(tokens=[token], outputs=outputs)])
        except idl.WeftError as error:
            return error.code
        return None

    codes = [ack("nowhere"), ack("fed"), ack("fed")]
    assert codes == [idl.ErrorCode.UNKNOWN_TOPIC, None, idl.ErrorCode.FAILED_PRECONDITION], codes
    observed = client.observe(idl.ObserveRequest(topic="fed", start=idl.StartAt.EARLIEST, wait_ms=20_000, events_max=10))
    assert [delivery.event.data for delivery in observed.events] == [b"first", b"second"], observed


def observes(api):
    idl, seen, offsets = api.idl, [], {}
    while len(seen) < 4:
        request = idl.ObserveRequest(topic="pets", offsets=offsets, start=idl.StartAt.EARLIEST, wait_ms=20_000, events_max=3)
        observed = api.connect(len(seen)).observe(request)
        seen += [delivery.event.data for delivery in observed.events]
        offsets = observed.offsets
    assert seen == [b"0", b"1", b"2", b"3"], seen


class Handler:
    def __init__(self, idl):
        self.idl, self.handled = idl, []

    def handle(self, event, context):
        if event.data == b"shy" and context.attempt == 1:
            raise self.idl.TryAgain(reason="not yet", delay_ms=1)
        self.handled.append((event.data, context.topic, context.attempt))
        return self.idl.HandleResult(result=self.idl.Event(data=event.data.upper()))


def handles(api):
    """A service of this program is registered, gets events pushed, and its result is the reply to a request."""
    client, idl = api.connect(), api.idl
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = free.getsockname()
    handler = Handler(idl)
    server = make_server(idl.EventHandler, handler, *address, client_timeout=None)
    threading.Thread(target=server.serve, daemon=True).start()
    client.createTopic(idl.Topic(name="tasks"))
    client.bindHandler("tasks", "workers", "thrift:Worker/handle")
    client.publish("tasks", idl.Event(data=b"shy"))
    instance = idl.Instance(
        service_name="thrift:Worker", address=f"{address[0]}:{address[1]}", speaks="binary,unframed", ttl_ms=600_000
    )
    deadline = time.monotonic() + TIMEOUT_MS / 1000
    registered = client.registerInstance(instance)
    assert client.renewInstance(registered.instance) == 600_000
    while not handler.handled and time.monotonic() < deadline:
        time.sleep(0.05)
    assert handler.handled == [(b"shy", "tasks", 2)], handler.handled
    reply = api.connect(1).request("tasks", idl.Event(data=b"bold"), 100_000)
    assert reply.data == b"BOLD", reply
    listed = client.listHandlers("tasks")
    assert [it.handler for it in listed] == ["thrift:Worker/handle"], listed
    client.deregisterInstance(registered.instance)
    try:
        client.listInstances("thrift:Worker")
        raise AssertionError("a service without an instance is there")
    except idl.WeftError as error:
        assert error.code == idl.ErrorCode.UNKNOWN_SERVICE, error


def calls(api):
    client, idl = api.connect(), api.idl
    asked = json.dumps({"name": "pets"})
    result = client.callMethod("weft.v1.Topics/DescribeTopic", asked, TIMEOUT_MS)
    assert result.status == "OK" and json.loads(result.json)["topic"]["name"] == "pets", result
    try:
        client.callMethod("shop.Nobody/Get", "{}", TIMEOUT_MS)
        raise AssertionError("a service that is not there answers")
    except idl.WeftError as error:
        assert error.code == idl.ErrorCode.UNKNOWN_SERVICE, error


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--idl", required=True)
    parser.add_argument("--address", action="append", required=True)
    parser.add_argument("--spoil", default="")
    args = parser.parse_args()
    api = Api(args.idl, args.address, args.spoil == "api")
    for case in [pings, publishes, refuses, consumes, acks_and_publishes, observes, handles, calls]:
        passed, why = True, ""
        try:
            case(api)
        except Exception as error:
            passed, why = False, f"{type(error).__name__}: {error}"
        print(json.dumps({"case": f"api {case.__name__}", "passed": passed, "why": why}), flush=True)


main()
