// checks/e2e/python/hello.thrift for npm's `thrift`, as its compiler would write it, but for one way to read and write all structs.
const { Thrift } = require("thrift");

const { STRING, I32, STRUCT, STOP } = Thrift.Type;
const { CALL, REPLY, EXCEPTION, ONEWAY } = Thrift.MessageType;

exports.Refusal = class extends Error {
  constructor(code, why) {
    super(why);
    this.code = code;
  }
};

// fields: [id, type, value].
function write(output, ...fields) {
  output.writeStructBegin("");
  for (const [id, type, value] of fields) {
    output.writeFieldBegin("", type, id);
    if (type === STRING) output.writeString(value);
    else if (type === I32) output.writeI32(value);
    else write(output, ...value);
    output.writeFieldEnd();
  }
  output.writeFieldStop();
  output.writeStructEnd();
}

// Returns the fields by their ids.
function read(input) {
  const fields = {};
  input.readStructBegin();
  for (let field; (field = input.readFieldBegin()).ftype !== STOP; input.readFieldEnd()) {
    if (field.ftype === STRING) fields[field.fid] = input.readString();
    else if (field.ftype === I32) fields[field.fid] = input.readI32();
    else if (field.ftype === STRUCT) fields[field.fid] = read(input);
    else input.skip(field.ftype);
  }
  input.readStructEnd();
  return fields;
}

exports.Client = class {
  constructor(output, pClass) {
    [this.output, this.pClass, this._seqid, this._reqs] = [output, pClass, 0, {}];
  }

  send(name, kind, ...fields) {
    const output = new this.pClass(this.output);
    output.writeMessageBegin(name, kind, this._seqid);
    write(output, ...fields);
    output.writeMessageEnd();
    this.output.flush();
  }

  say(id, data) {
    return new Promise((resolve, reject) => {
      this._reqs[++this._seqid] = (error, answer) => (error ? reject(error) : resolve(answer));
      this.send("say", CALL, [1, STRING, id], [2, STRING, data]);
    });
  }

  note(id) {
    this._seqid++;
    this.send("note", ONEWAY, [1, STRING, id]);
  }

  recv_say(input, kind, seqid) {
    const callback = this._reqs[seqid];
    if (kind === EXCEPTION) {
      const exception = new Thrift.TApplicationException();
      exception.read(input);
      input.readMessageEnd();
      return callback(exception);
    }
    const { 0: answer, 1: refusal } = read(input);
    input.readMessageEnd();
    callback(refusal && new exports.Refusal(refusal[1], refusal[2]), answer);
  }
};

exports.Processor = class {
  constructor(handler) {
    this.handler = handler;
  }

  process(input, output) {
    const { fname, rseqid } = input.readMessageBegin();
    const { 1: id, 2: data } = read(input);
    input.readMessageEnd();
    if (fname === "note") return this.handler.note(id);
    const answer = (kind, write) => {
      output.writeMessageBegin(fname, kind, rseqid);
      write();
      output.writeMessageEnd();
      output.flush();
    };
    if (fname !== "say") {
      const unknown = Thrift.TApplicationExceptionType.UNKNOWN_METHOD;
      return answer(EXCEPTION, () => new Thrift.TApplicationException(unknown, `Unknown function ${fname}`).write(output));
    }
    try {
      const said = this.handler.say(id, data);
      answer(REPLY, () => write(output, [0, STRING, said]));
    } catch (refusal) {
      const fields = [[1, I32, refusal.code], [2, STRING, refusal.message]];
      answer(REPLY, () => write(output, [1, STRUCT, fields]));
    }
  }
};
