// The ways to speak that npm's `thrift` has.
const thrift = require("thrift");

exports.PROTOCOLS = {
  binary: thrift.TBinaryProtocol,
  compact: thrift.TCompactProtocol,
  json: thrift.TJSONProtocol,
  header: thrift.THeaderProtocol,
};
exports.TRANSPORTS = {
  framed: thrift.TFramedTransport,
  unframed: thrift.TBufferedTransport,
  http: thrift.TBufferedTransport,
};
