"""Python's own HTTP client against a node: Weft's API and a gRPC service, with JSON and gRPC-Web.

Prints one JSON line {"case", "passed", "why"} for each case.
"""

import argparse
import base64
import http.client
import json
import struct
import sys
import traceback

import schema

PROBLEM = "application/problem+json"


class Cases:
    def __init__(self, server):
        self.server = server

    def ask(self, method, path, body=None, headers=None):
        """Returns the status, the media type and the body."""
        connection = http.client.HTTPConnection(self.server, timeout=120)
        kinds = {} if body is None else {"content-type": "application/json"}
        text = json.dumps(body) if isinstance(body, (dict, list)) else body
        connection.request(method, path, text, kinds | (headers or {}))
        answer = connection.getresponse()
        kind = (answer.getheader("content-type") or "").split(";")[0]
        data = answer.read()
        connection.close()
        return answer.status, kind, data

    def json(self, method, path, body=None, status=200, **more):
        seen, kind, data = self.ask(method, path, body, **more)
        assert seen == status, (method, path, seen, data)
        assert kind == ("application/json" if status == 200 else PROBLEM), (method, path, kind)
        return json.loads(data)

    def call(self, method, body, status=200, **more):
        return self.json("POST", f"/v1/call/{schema.SERVICE}/{method}", body, status, **more)

    def case_every_get_of_the_document_answers(self):
        """A thing may not be there, its path is."""
        document = self.json("GET", "/v1/openapi.json")
        assert document["openapi"].startswith("3.1"), document["openapi"]
        values = {"topic": "none", "name": "none", "group": "none", "service": "none", "partition": "0", "ticket": "1", "id": "1-0-0"}
        asked = 0
        for path, operations in document["paths"].items():
            answers = operations.get("get", {}).get("responses", {}).get("200", {}).get("content", {})
            if "application/json" not in answers:
                continue
            status, _, data = self.ask("GET", path.format(**values))
            answer = json.loads(data)
            assert status == 200 or "there is nothing at" not in answer["detail"], (path, answer)
            assert status < 500, (path, answer)
            asked += 1
        assert asked >= 15, asked

    def case_topic_from_its_making_to_its_end(self):
        topic = self.json("POST", "/v1/topics", {"name": "json", "partitions": 3})
        assert (topic["name"], topic["partitions"], topic["namespace"]) == ("json", 3, "default"), topic
        assert self.json("POST", "/v1/topics", {"name": "json"}, 409)["code"] == "TOPIC_EXISTS"
        assert self.json("PATCH", "/v1/topics/json", {"dedupWindowMs": 5000})["dedupWindowMs"] == 5000
        data = base64.b64encode(b"hello").decode()
        published = self.json("POST", "/v1/topics/json:publish", {"events": [{"data": data}, {"data": data}]})
        receipts = [result["receipt"] for result in published["results"]]
        assert len(receipts) == 2 and all(isinstance(receipt["offset"], str) for receipt in receipts), published
        self.json("POST", "/v1/topics/json/groups", {"group": "mail"})
        assert self.json("PATCH", "/v1/topics/json/groups/mail", {"paused": True})["settings"]["paused"]
        assert [group["name"] for group in self.json("GET", "/v1/topics/json/groups")["groups"]] == ["mail"]
        kept = self.json("PATCH", "/v1/topics/json", {"retention": {"ageMs": 60000}})["retention"]
        assert kept == {"ageMs": "60000"}, kept
        ends = self.json("POST", "/v1/topics/json/groups/mail:seek", {"to": "START_AT_NOW"})["positions"]
        assert sum(int(place["offset"]) for place in ends) == 2 and len(ends) == 3, ends
        assert self.json("POST", "/v1/topics/json/groups/mail:seek", {}, 400)["code"] == "INVALID_ARGUMENT"
        self.json("DELETE", "/v1/topics/json")
        assert self.json("GET", "/v1/topics/json", status=404)["code"] == "UNKNOWN_TOPIC"

    def case_quota_of_a_namespace(self):
        quota = {"topicsMax": 1, "connectionsMax": 50, "storedBytesMax": "1000000000"}
        self.json("PUT", "/v1/quotas/small", quota)
        assert ({"namespace": "small"} | quota).items() <= self.json("GET", "/v1/quotas")["quotas"][0].items()
        self.json("POST", "/v1/topics", {"name": "one", "namespace": "small"})
        assert self.json("POST", "/v1/topics", {"name": "two", "namespace": "small"}, 429)["code"] == "OVERLOADED"
        self.json("PUT", "/v1/quotas/small", {})
        assert not self.json("GET", "/v1/quotas").get("quotas")

    def case_schedule_with_a_verb(self):
        self.json("POST", "/v1/topics", {"name": "ticks"})
        self.json("POST", "/v1/schedules", {"name": "hourly", "topic": "ticks", "cron": {"expression": "0 * * * *"}})
        assert self.json("POST", "/v1/schedules/hourly:pause")["paused"]
        assert not self.json("POST", "/v1/schedules/hourly:resume")["paused"]
        assert self.json("POST", "/v1/schedules/hourly:fire")["count"] == 1
        self.json("DELETE", "/v1/schedules/hourly")

    def case_members_are_watched_by_events(self):
        connection = http.client.HTTPConnection(self.server, timeout=120)
        connection.request("GET", "/v1/cluster/members:watch")
        answer = connection.getresponse()
        assert answer.getheader("content-type").startswith("text/event-stream")
        line = answer.readline()
        assert line.startswith(b"data:"), line
        assert json.loads(line[5:])["members"], line
        connection.close()

    def case_unary_call(self):
        data = base64.b64encode(b"\x00tea\xff").decode()
        answer = self.call("Unary", {"id": "json", "data": data})
        assert (answer["id"], answer["data"]) == ("json", data), answer

    def case_call_of_wefts_own(self):
        assert self.json("POST", "/v1/call/weft.v1.Cluster/GetVersion")["version"]

    def case_server_stream_as_events(self):
        body = {"id": "events", "count": 5}
        status, kind, data = self.ask("POST", f"/v1/call/{schema.SERVICE}/Count", body)
        assert (status, kind) == (200, "text/event-stream"), (status, kind, data)
        events = [dict(line.split(": ", 1) for line in event.split("\n")) for event in data.decode().strip().split("\n\n")]
        assert [json.loads(event["data"])["count"] for event in events[:-1]] == [0, 1, 2, 3, 4], events
        assert events[-1]["event"] == "end", events[-1]

    def case_server_stream_as_a_list(self):
        answers = self.call("Count", {"id": "list", "count": 4}, headers={"accept": "application/json"})
        assert [answer["count"] for answer in answers] == [0, 1, 2, 3], answers

    def case_client_stream_of_lines(self):
        assert self.call("Collect", '{"id": "a"}\n{"id": "b"}\n{"id": "c"}\n')["count"] == 3

    def case_status_of_the_service(self):
        problem = self.call("Fail", {"id": "fail"}, 400)
        assert (problem["code"], problem["detail"]) == ("FAILED_PRECONDITION", "no tea – sorry"), problem

    def case_deadline(self):
        body = json.dumps({"id": "late", "sleepMs": 5000})
        problem = self.json("POST", f"/v1/call/{schema.SERVICE}/Slow?timeout=300ms", body, 504)
        assert problem["code"] in ("DEADLINE", "DEADLINE_EXCEEDED"), problem

    def web(self, path, message, text):
        """One gRPC-Web call; returns its messages and its trailers."""
        kind = "application/grpc-web-text" if text else "application/grpc-web+proto"
        frame = b"\x00" + struct.pack(">I", len(message)) + message
        body = base64.b64encode(frame) if text else frame
        status, _, data = self.ask("POST", path, body, {"content-type": kind, "accept": kind, "x-grpc-web": "1"})
        assert status == 200, (status, data)
        if text:
            # Each part may end with padding of its own.
            data = b"".join(base64.b64decode(part + b"=" * (-len(part) % 4)) for part in data.split(b"=") if part)
        messages, trailers = [], ""
        while data:
            flags, length = data[0], struct.unpack(">I", data[1:5])[0]
            part, data = data[5 : 5 + length], data[5 + length :]
            if flags & 0x80:
                trailers = part.decode()
            else:
                messages.append(part)
        return messages, dict(line.split(":", 1) for line in trailers.strip().splitlines())

    def case_grpc_web(self):
        for text in (False, True):
            message = schema.Call(id="web", count=3).SerializeToString()
            messages, trailers = self.web(schema.path("Count"), message, text)
            counts = [schema.Call.FromString(message).count for message in messages]
            assert (counts, trailers["grpc-status"].strip()) == ([0, 1, 2], "0"), (text, counts, trailers)
            messages, trailers = self.web("/weft.v1.Cluster/GetVersion", b"", text)
            assert (len(messages), trailers["grpc-status"].strip()) == (1, "0"), (text, messages, trailers)

    def case_bad_input(self):
        """One clear answer each."""
        deep = "[" * 100_000
        wrong = [
            ("POST", "/v1/topics", '{"name": 7}', 400, "name"),
            ("POST", "/v1/topics", '{"nmae": "a"}', 400, "nmae"),
            ("POST", "/v1/topics", '{"name": "a", "partitions": 1e400}', 400, "number"),
            ("POST", "/v1/topics", '{"name": "a", "partitions": 99999999999}', 400, "partitions"),
            ("POST", "/v1/topics", '{"name": "a"', 400, "JSON"),
            ("POST", "/v1/topics", deep, 400, ""),
            ("POST", "/v1/topics", '{"name": ' + deep, 400, ""),
            ("POST", "/v1/topics", b'{"name": "\xff\xfe"}', 400, ""),
            ("GET", "/v1/topics?nmespace=a", None, 400, "namespace"),
            ("GET", "/v1/topics/a/partitions/x/tickets/1", None, 400, "partition"),
            ("PUT", "/v1/topics", "{}", 405, "GET, POST"),
            ("GET", "/v1/topicz", None, 404, "topicz"),
            ("POST", f"/v1/call/{schema.SERVICE}/Nothing", "{}", 404, "Unary"),
            ("POST", "/v1/call/no.Such/Method", "{}", 404, "no.Such"),
            ("POST", f"/v1/call/{schema.SERVICE}/Unary", '{"count": -1}', 400, "count"),
            ("POST", f"/v1/call/{schema.SERVICE}/Unary?timeout=soon", "{}", 400, "timeout"),
        ]
        for method, path, body, status, part in wrong:
            problem = self.json(method, path, body, status)
            assert part in problem["detail"], (method, path, str(body)[:60], problem)
            assert len(problem["detail"]) < 2_000, len(problem["detail"])
        form = {"content-type": "application/x-www-form-urlencoded"}
        assert "application/json" in self.json("POST", "/v1/topics", "{}", 415, headers=form)["detail"]

    def run(self):
        for name in sorted(name for name in dir(self) if name.startswith("case_")):
            why = ""
            try:
                getattr(self, name)()
            except Exception:  # Every way to fail is a failed case, the others still run.
                why = traceback.format_exc(limit=3)
                print(f"case {name[5:]}: {why}", file=sys.stderr)
            print(json.dumps({"case": name[5:], "passed": not why, "why": why}), flush=True)


arguments = argparse.ArgumentParser()
arguments.add_argument("--server", required=True)
Cases(arguments.parse_args().server).run()
