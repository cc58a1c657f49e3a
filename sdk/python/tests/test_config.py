import copy
import pickle
import random

import pytest

import weft
from weft._config import Config, parse_address
from weft._partitioning import Partitioner, murmur2
from weft.v1 import errors_pb2, events_pb2


@pytest.mark.parametrize(
    ("text", "parsed"),
    [
        ("a:80", ("a:80", None)),
        (" https://10.0.0.1:7400/ ", ("10.0.0.1:7400", True)),
        ("http://[::1]:80", ("[::1]:80", False)),
    ],
)
def test_accepts_address(text, parsed):
    assert parse_address(text) == parsed


@pytest.mark.parametrize(
    "text", ["a", "a:+80", "a:0", "a:65536", ":80", "::1:80", "[name]:80", "[]:80", "a/b:80", "a b:80", "ftp://a:80"]
)
def test_rejects_address(text):
    with pytest.raises(weft.WeftError, match="write host:port"):
        parse_address(text)


def test_random_text_is_rejected_or_is_a_stable_address():
    generator = random.Random(7)
    pieces = ["a", "1", "80", ":", ":80", ":0", "[", "]", "[::1]", "/", "@", " ", "é", "٣", "\n", ".", "https://"]
    accepted = 0
    for _ in range(5000):
        try:
            address, _ = parse_address("".join(generator.choices(pieces, k=generator.randrange(6))))
        except weft.WeftError:
            continue
        accepted += 1
        host, _, port = address.rpartition(":")
        assert host and address.isascii() and not set(host) & set("/@ \n")
        assert 1 <= int(port) <= 65535
        assert parse_address(address) == (address, None)
    assert accepted > 20


def test_reads_the_environment(monkeypatch, tmp_path):
    token_file = tmp_path / "token"
    token_file.write_text("weft_first\n")
    monkeypatch.setenv("WEFT_SERVER", "b:2, a:1")
    monkeypatch.setenv("WEFT_TOKEN_FILE", str(token_file))
    config = Config(None, {})
    assert config.seeds == ["b:2", "a:1"]
    first = config.tokens.metadata()
    assert first == (("weft-token", "weft_first"),)
    assert not config.tokens.is_replaced(first)

    token_file.unlink()
    assert not config.tokens.is_replaced(first)

    token_file.write_text("weft_second")
    assert config.tokens.is_replaced(first)
    assert Config(None, {"token": "weft_given"}).tokens.metadata() == (("weft-token", "weft_given"),)


def test_names_an_unknown_option():
    with pytest.raises(TypeError, match="'tokne'"):
        weft.connect("a:1", tokne="weft_x")
    with pytest.raises(TypeError, match="'kye'"):
        weft.Event(b"", kye="a")
    with pytest.raises(TypeError, match="headers"):
        weft.Event(b"", headers={"count": 1})


@pytest.mark.parametrize(("key", "partitions"), [(b"N14228", [0, 1, 1, 1, 397]), (b"NA", [0, 1, 6, 29, 727])])
def test_weft_partitioner_vectors(key, partitions):
    topics = [events_pb2.Topic(partitions=count) for count in (1, 2, 8, 64, 1024)]
    assert [Partitioner(topic, 0).partition(key) for topic in topics] == partitions


@pytest.mark.parametrize(("key", "signed"), [(b"21", -973932308), (b"foobar", -790332482), (b"abc", 479470107)])
def test_murmur2_vectors(key, signed):
    assert murmur2(key) == signed % 2**32
    topic = events_pb2.Topic(partitions=1000, partitioner=events_pb2.PARTITIONER_MURMUR2)
    assert Partitioner(topic, 0).partition(key) == (signed & 0x7FFFFFFF) % 1000


def test_has_every_error_code():
    assert [f"ERROR_CODE_{code}" for code in weft.ErrorCode] == errors_pb2.ErrorCode.keys()[1:]


def test_errors_can_be_copied_and_pickled():
    error = weft.WeftError(weft.ErrorCode.OVERLOADED, "busy", weft.Retry.SAME, "limit", 3, 0.5)
    assert vars(pickle.loads(pickle.dumps(error))) == vars(copy.copy(error)) == vars(error)


def test_fence_rejects_ended_epochs():
    fence = weft.EpochFence()
    assert fence.check([("other", "1")]) is None
    assert fence.check([("weft-slot", "12"), ("weft-epoch", "8")]) == (12, 8)
    with pytest.raises(weft.WeftError, match="STALE_EPOCH"):
        fence.admit(12, 7)
    fence.apply(weft.SlotChange(lost={12: 8}, gained={}))
    with pytest.raises(weft.WeftError, match="STALE_EPOCH"):
        fence.admit(12, 8)
