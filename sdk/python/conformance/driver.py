"""Runs the commands of the conformance suite, as JSON lines on stdin and stdout, through the SDK's public API."""

import asyncio
import json
import logging
import os
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Any

import faults
import grpc
from wire import Json, decode, emit, encode, format_error, format_event, format_position, format_result, parse_event

import weft
from weft.v1 import calls_pb2, events_pb2


def present(command: Json, *names: str) -> Json:
    return {name: command[name] for name in names if command.get(name)}


def seconds(command: Json, **names: str) -> Json:
    """Returns options in seconds, from those of the named fields in milliseconds that the command has."""
    return {option: command[field] / 1000 for option, field in names.items() if field in command}


def must_fail(delivery: weft.Delivery) -> bool:
    return delivery.attempt <= int(delivery.headers.get("fail-attempts", 0))


def fail_if_requested(delivery: weft.Delivery) -> None:
    if must_fail(delivery):
        raise RuntimeError(f"attempt {delivery.attempt} fails as requested")


def ack_again(delivery: weft.Delivery, output: weft.Output) -> Json:
    try:
        delivery.ack(publish=output)
    except weft.WeftError as error:
        return format_error(error)
    return {}


def format_call(call: calls_pb2.QueuedCall) -> Json:
    state = calls_pb2.CallState.Name(call.state).removeprefix("CALL_STATE_")
    return {"call_id": call.id, "state": state, "data": encode(call.response.body)}


def format_job(job: events_pb2.Job) -> Json:
    return {"state": events_pb2.JobState.Name(job.state).removeprefix("JOB_STATE_"), "result": encode(job.result)}


class Driver:
    def __init__(self) -> None:
        self.clients: dict[str, weft.Client] = {}
        self.state_changes: dict[str, list[str]] = {}
        self.consumers: dict[int, weft.Consumer] = {}
        self.submission_locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.stoppers: dict[int, Callable[[], Awaitable[object]]] = {}

    async def execute(self, command: Json) -> None:
        try:
            result = await getattr(self, command["op"])(command)
            emit({"id": command["id"], "ok": result or {}})
        except Exception as error:
            if not isinstance(error, weft.WeftError):
                logging.getLogger("driver").exception("the command %s failed", command["op"])
            emit({"id": command["id"], **format_error(error)})
        finally:
            self.stoppers.pop(command["id"], None)

    def client(self, command: Json) -> weft.Client:
        return self.clients[command.get("client", "")]

    async def connect(self, command: Json) -> None:
        name = command.get("client", "")
        changes: list[str] = []
        self.clients[name] = await weft.connect(
            command.get("servers"),
            compression="gzip" if command.get("compression") else "none",
            on_state_change=lambda state, _: changes.append(state),
            **present(command, "zone"),
            **present(command, "seeds_only", "ignore_redirects"),
            **present(command, "token", "token_file", "namespace", "tls_ca", "tls_cert", "tls_key"),
        )
        self.state_changes[name] = changes

    async def state(self, command: Json) -> Json:
        return {"state": self.client(command).state, "changes": self.state_changes[command.get("client", "")]}

    async def pause(self, command: Json) -> None:
        self.consumers[command["target"]].pause()

    async def resume(self, command: Json) -> None:
        self.consumers[command["target"]].resume()

    async def close(self, command: Json) -> None:
        await self.client(command).close()

    async def stop(self, command: Json) -> None:
        if stopper := self.stoppers.get(command["target"]):
            await stopper()

    async def create_topic(self, command: Json) -> None:
        options = present(command, "partitions", "compacted", "event_bytes_max", "partitioner")
        window = command["dedup_window_ms"] / 1000 if "dedup_window_ms" in command else None
        await self.client(command).create_topic(command["topic"], dedup_window=window, **options)

    async def describe_topic(self, command: Json) -> Json:
        return {"partitions": (await self.client(command).describe_topic(command["topic"])).topic.partitions}

    async def set_partitions(self, command: Json) -> Json:
        topic = await self.client(command).set_partitions(command["topic"], command["partitions"])
        return {"partitions": topic.partitions}

    async def truncate(self, command: Json) -> Json:
        before = command.get("offset", "now")
        starts = await self.client(command).truncate_topic(command["topic"], before, partition=command.get("partition"))
        return {"starts": starts}

    async def cancel_delayed(self, command: Json) -> Json:
        client = self.client(command)
        event = command["event"]
        return {"cancelled": await client.cancel_delayed(command["topic"], event["id"], **present(event, "source"))}

    async def list_delayed(self, command: Json) -> Json:
        page = await self.client(command).list_delayed(command["topic"], **present(command, "page_token"))
        return {"ids": [event.id for event in page.events], "next_page_token": page.next_page_token}

    async def create_group(self, command: Json) -> None:
        options = {**present(command, "max_deliveries"), **seconds(command, keep_results="keep_results_ms")}
        if command.get("ack_deadline_ms"):
            options["ack_deadline"] = command["ack_deadline_ms"] / 1000
        await self.client(command).create_group(command["topic"], command["group"], **options)

    async def describe_group(self, command: Json) -> Json:
        description = await self.client(command).describe_group(command["topic"], command["group"])
        return {"ack_deadline_ms": description.group.ack_deadline_ms}

    def job(self, command: Json) -> weft.JobHandle:
        client = self.client(command)
        if event := command.get("event"):
            return client.job_with_id(command["topic"], command["group"], event["id"], **present(event, "source"))
        receipt = weft.Receipt(
            command["partition"], command.get("offset"), command.get("ticket"), False, "committed", ()
        )
        return client.job(command["topic"], command["group"], receipt)

    async def describe_job(self, command: Json) -> Json:
        return format_job(await self.job(command).describe())

    async def wait_job(self, command: Json) -> Json:
        return format_job(await self.job(command).wait(command["wait_ms"] / 1000))

    async def cancel_job(self, command: Json) -> Json:
        return format_job(await self.job(command).cancel())

    async def publish(self, command: Json) -> Json:
        client = self.client(command)
        ack = command.get("ack", "committed")
        async with self.submission_locks[command.get("client", "")]:
            events = [parse_event(each) for each in command["events"]]
            receipts: list[Awaitable[weft.Receipt]]
            if timeout := seconds(command, timeout="timeout_ms"):
                receipts = [client.publish(command["topic"], event, ack=ack, **timeout) for event in events]
            else:
                receipts = [await client.send(command["topic"], event, ack=ack) for event in events]
        return {"results": [format_result(each) for each in await asyncio.gather(*receipts, return_exceptions=True)]}

    async def send_unread(self, command: Json) -> None:
        producer = self.client(command).producer(command["topic"])
        for event in command["events"]:
            await producer.send(parse_event(event))
        await (producer.flush() if command["mode"] == "flush" else producer.close())

    async def consume(self, command: Json) -> None:
        client = self.client(command)
        options = {
            **present(command, "concurrency", "filter", "update_group", "prioritize"),
            **seconds(command, timeout="handler_timeout_ms"),
        }
        consumer = self.consumers[command["id"]] = client.consume(command["topics"], command["group"], **options)
        self.stoppers[command["id"]] = consumer.close

        async def handle(delivery: weft.Delivery) -> str | bytes:
            emit({"id": command["id"], "started": format_event(delivery)})
            headers = delivery.headers
            if "sleep-ms" in headers and delivery.attempt == 1:
                try:
                    await asyncio.sleep(int(headers["sleep-ms"]) / 1000)
                except asyncio.CancelledError:
                    emit({"id": command["id"], "cancelled": format_position(delivery)})
                    raise
            fail_if_requested(delivery)
            if "postpone-ms" in headers:
                delivery.postpone(int(headers["postpone-ms"]) / 1000)
            if "weft-reply-to" in headers:
                await client.reply(delivery, delivery.data)
            if topic := headers.get("output-topic"):
                output = weft.Output(topic, delivery.data, key=delivery.key)
                delivery.ack(publish=output)
                if "ack-again" in headers:
                    emit({"id": command["id"], "acked_again": ack_again(delivery, output)})
            emit({"id": command["id"], "finished": format_position(delivery)})
            return headers.get("result") or bytes(int(headers.get("result-bytes", 0)))

        def handle_batch(batch: list[weft.Delivery]) -> None:
            emit({"id": command["id"], "batch": [format_event(delivery) for delivery in batch]})
            for delivery in batch:
                fail_if_requested(delivery)

        def handle_value(value: object, delivery: weft.Delivery) -> None:
            emit({"id": command["id"], "value": value, "content_type": delivery.content_type})

        def handle_deletion(delivery: weft.Delivery) -> None:
            emit({"id": command["id"], "deleted": format_event(delivery)})

        mode = command.get("mode")
        if mode == "batch":
            limits = {**present(command, "max_events"), **seconds(command, max_wait="max_wait_ms")}
            return await consumer.run_batch(handle_batch, **limits)
        if mode == "typed":
            return await consumer.run(weft.typed_handler(weft.JsonSerializer(), handle_value))
        if mode == "deletions":
            typed = weft.typed_handler(weft.JsonSerializer(), handle_value, on_delete=handle_deletion)
            return await consumer.run(typed)
        if mode != "iterator":
            return await consumer.run(handle)
        async with consumer:
            async for delivery in consumer:
                emit({"id": command["id"], "started": format_event(delivery)})
                if must_fail(delivery):
                    break
                delivery.ack()
                emit({"id": command["id"], "finished": format_position(delivery)})

    async def observe(self, command: Json) -> None:
        observer = self.client(command).observe(command["topic"], **present(command, "start", "until_end"))
        self.stoppers[command["id"]] = observer.close
        async for event in observer:
            emit({"id": command["id"], "event": format_event(event)})

    async def request(self, command: Json) -> Json:
        reply = await self.client(command).request(command["topic"], parse_event(command["event"]))
        return {"event": format_event(reply)}

    def store(self, command: Json) -> weft.KeyValueStore:
        return self.client(command).key_value(command["topic"])

    async def kv_get(self, command: Json) -> Json:
        entry = await self.store(command).get(decode(command["key"]), **seconds(command, timeout="timeout_ms"))
        return {"found": True, "data": encode(entry.data), "offset": entry.offset} if entry else {"found": False}

    async def kv_put(self, command: Json) -> Json:
        store = self.store(command)
        key = decode(command["key"])
        data = decode(command.get("data"))
        ttl = seconds(command, ttl="ttl_ms")
        if command.get("if_offset") is not None:
            return {"offset": await store.compare_and_set(key, data, command["if_offset"], **ttl)}
        return {"offset": await (store.create if command.get("if_absent") else store.put)(key, data, **ttl)}

    async def kv_delete(self, command: Json) -> Json:
        return {"offset": await self.store(command).delete(decode(command["key"]))}

    async def kv_watch(self, command: Json) -> None:
        watch = self.store(command).watch(decode(command.get("key")) or None)
        self.stoppers[command["id"]] = watch.close
        async for event in watch:
            change = {"key": encode(event.key), "data": encode(event.data), "offset": event.offset}
            emit({"id": command["id"], "change": {**change, "deleted": event.deleted}})

    async def lock(self, command: Json) -> Json:
        store = self.store(command)
        key = decode(command["key"])
        options = seconds(command, ttl="ttl_ms", timeout="timeout_ms")
        lock = await (store.try_lock(key, **options) if command.get("try") else store.lock(key, **options))
        if lock is None:
            return {"outcome": "busy"}
        stopping = asyncio.Event()

        async def stop() -> None:
            stopping.set()

        self.stoppers[command["id"]] = stop
        async with lock:
            emit({"id": command["id"], "locked": {"token": lock.token}})
            waits = [asyncio.ensure_future(each) for each in (stopping.wait(), lock.wait_lost())]
            await asyncio.wait(waits, return_when="FIRST_COMPLETED")
            for wait in waits:
                wait.cancel()
            return {"outcome": "released" if lock.is_held else "lost"}

    async def submit_call(self, command: Json) -> Json:
        calls = self.client(command).calls
        options = present(command, "idempotency_key")
        return format_call(await calls.submit(command["service"], "Echo", decode(command["data"]), **options))

    async def get_call(self, command: Json) -> Json:
        return format_call(await self.client(command).calls.get(command["call_id"]))

    async def wait_call(self, command: Json) -> Json:
        return format_call(await self.client(command).calls.wait(command["call_id"], timeout=command["wait_ms"] / 1000))

    async def cancel_call(self, command: Json) -> Json:
        return format_call(await self.client(command).calls.cancel(command["call_id"]))

    async def serve(self, command: Json) -> None:
        stopping = asyncio.Event()

        async def stop() -> None:
            stopping.set()

        async def echo(request: bytes, context: object) -> bytes:
            return request

        def on_slots(change: weft.SlotChange) -> None:
            emit({"id": command["id"], "slots": {"gained": list(change.gained), "lost": list(change.lost)}})

        self.stoppers[command["id"]] = stop
        methods: dict[str, Any] = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(command["service"], methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            address = command.get("address") or f"127.0.0.1:{port}"
            lease = seconds(command, ttl="ttl_ms")
            async with self.client(command).register(command["service"], address, on_slots=on_slots, **lease):
                emit({"id": command["id"], "registered": True})
                await stopping.wait()
        finally:
            await server.stop(grace=5)

    async def call(self, command: Json) -> Json:
        echo: Any = self.client(command).channel().unary_unary(f"/{command['service']}/Echo")
        metadata = [("weft-key", command["key"])] if command.get("key") else []
        if command.get("idempotency_key"):
            metadata.append(("idempotency-key", command["idempotency_key"]))
        try:
            return {"data": encode(await echo(decode(command.get("data")), metadata=metadata))}
        except grpc.RpcError as error:
            raise weft.WeftError.from_rpc_error(error) from None


async def main() -> None:
    driver = Driver()
    running = set()
    emit({"ready": True})
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        task = asyncio.create_task(driver.execute(json.loads(line)))
        running.add(task)
        task.add_done_callback(running.discard)
    await asyncio.gather(*(client.close(timeout=1) for client in driver.clients.values()))


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    if fault := os.environ.get("WEFT_SDK_FAULT"):
        faults.inject(fault)
    asyncio.run(main())
