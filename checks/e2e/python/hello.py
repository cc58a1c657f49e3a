"""hello.thrift for the `thrift` library, as its compiler would write it with `--gen py:dynamic`, and a server and a client of it.

`thriftpy2` reads hello.thrift itself.
"""

from thrift.protocol.TBase import TBase, TExceptionBase
from thrift.Thrift import TApplicationException, TMessageType, TProcessor, TType


class Refusal(TExceptionBase):
    thrift_spec = (None, (1, TType.I32, "code", None, None), (2, TType.STRING, "why", "UTF8", None))
    __slots__ = ("code", "why")

    def __init__(self, code=None, why=None):
        super().__init__()
        self.code, self.why = code, why


def struct(name, *spec):
    def __init__(self, **fields):
        for field in self.__slots__:
            setattr(self, field, fields.get(field))

    slots = tuple(field[2] for field in spec if field)
    return type(name, (TBase,), {"thrift_spec": spec, "__slots__": slots, "__init__": __init__})


SayArgs = struct("SayArgs", None, (1, TType.STRING, "id", "UTF8", None), (2, TType.STRING, "data", "UTF8", None))
SayResult = struct(
    "SayResult", (0, TType.STRING, "success", "UTF8", None), (1, TType.STRUCT, "refusal", [Refusal, Refusal.thrift_spec], None)
)
NoteArgs = struct("NoteArgs", None, (1, TType.STRING, "id", "UTF8", None))


class Client:
    def __init__(self, protocol):
        self.protocol = protocol

    def _send(self, name, kind, arguments):
        self.protocol.writeMessageBegin(name, kind, 0)
        arguments.write(self.protocol)
        self.protocol.writeMessageEnd()
        self.protocol.trans.flush()

    def call(self, name, arguments, result):
        self._send(name, TMessageType.CALL, arguments)
        _, kind, _ = self.protocol.readMessageBegin()
        if kind == TMessageType.EXCEPTION:
            exception = TApplicationException()
            exception.read(self.protocol)
            self.protocol.readMessageEnd()
            raise exception
        result.read(self.protocol)
        self.protocol.readMessageEnd()
        return result

    def say(self, id, data):
        result = self.call("say", SayArgs(id=id, data=data), SayResult())
        if result.refusal is not None:
            raise result.refusal
        return result.success

    def note(self, id):
        self._send("note", TMessageType.ONEWAY, NoteArgs(id=id))


class Processor(TProcessor):
    def __init__(self, handler):
        self.handler = handler

    def process(self, iprot, oprot):
        name, _, seqid = iprot.readMessageBegin()
        arguments = {"say": SayArgs, "note": NoteArgs}.get(name)
        if arguments is None:
            iprot.skip(TType.STRUCT)
            iprot.readMessageEnd()
            kind, result = TMessageType.EXCEPTION, TApplicationException(1, f"Unknown function {name}")
        else:
            arguments = arguments()
            arguments.read(iprot)
            iprot.readMessageEnd()
            if name == "note":
                self.handler.note(arguments.id)
                return True
            kind, result = TMessageType.REPLY, SayResult()
            try:
                result.success = self.handler.say(arguments.id, arguments.data)
            except Refusal as refusal:
                result.refusal = refusal
        oprot.writeMessageBegin(name, kind, seqid)
        result.write(oprot)
        oprot.writeMessageEnd()
        oprot.trans.flush()
        return True
