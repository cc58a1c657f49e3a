// These tests need no weft binary. They share one process, because loading gRPC costs more than running them.

import "./connection.js";
import "./consumer.js";
import "./encoding.js";
import "./jobs.js";
import "./lock.js";
import "./outputs.js";
import "./partition-queue.js";
import "./producer.js";
import "./telemetry.js";
import "./token.js";
