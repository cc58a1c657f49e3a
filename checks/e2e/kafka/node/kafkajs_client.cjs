// Runs one job with kafkajs. ../README.md describes the jobs.

const { readFileSync } = require("node:fs");
const { CompressionTypes, Kafka, logLevel } = require("kafkajs");

function securitySettings(security) {
  if (!security) return {};
  const ca = readFileSync(security.ca);
  switch (security.mechanism) {
    case "CERTIFICATE":
      return { ssl: { ca, cert: readFileSync(security.certificate), key: readFileSync(security.key) } };
    case "PLAIN":
    case "SCRAM-SHA-256":
    case "SCRAM-SHA-512":
      return { ssl: { ca }, sasl: { mechanism: security.mechanism, username: security.user, password: security.token } };
    default:
      return {
        ssl: { ca },
        sasl: { mechanism: "oauthbearer", oauthBearerProvider: async () => ({ value: security.token }) },
      };
  }
}

async function produce(kafka, job) {
  const producer = kafka.producer();
  await producer.connect();
  for (const [codec, records] of Object.entries(job.batches)) {
    const compression = codec === "gzip" ? CompressionTypes.GZIP : undefined;
    await producer.send({ topic: job.topic, compression, messages: records.map(([key, value]) => ({ key, value })) });
  }
  await producer.disconnect();
}

async function consume(kafka, job) {
  const consumer = kafka.consumer({ groupId: job.group });
  await consumer.connect();
  await consumer.subscribe({ topics: [job.topic], fromBeginning: true });
  let remaining = job.count;
  await new Promise((resolve, reject) => {
    consumer.on(consumer.events.CRASH, (event) => reject(event.payload.error));
    consumer.on(consumer.events.END_BATCH_PROCESS, () => remaining <= 0 && resolve());
    const eachMessage = async ({ message }) => {
      console.log(`${message.key} ${message.value}`);
      remaining -= 1;
    };
    consumer.run({ eachMessage }).catch(reject);
  });
  // Disconnecting waits for the commit of the last batch.
  await consumer.disconnect();
}

async function transact(kafka, job) {
  const producer = kafka.producer({ transactionalId: job.topic, idempotent: true });
  await producer.connect();
  for (const [index, value] of ["first", "aborted", "second", "aborted"].entries()) {
    const transaction = await producer.transaction();
    await transaction.send({ topic: job.topic, messages: [{ key: "key", value }] });
    const topics = [{ topic: job.topic, partitions: [{ partition: 0, offset: String(index + 1) }] }];
    await transaction.sendOffsets({ consumerGroupId: job.topic, topics });
    await (value === "aborted" ? transaction.abort() : transaction.commit());
  }
  await producer.disconnect();
}

const job = JSON.parse(process.argv[2]);
const kafka = new Kafka({
  brokers: job.bootstrap.split(","),
  logLevel: logLevel.WARN,
  // The default logger writes warnings to standard output, which is for records.
  logCreator: () => (entry) => console.error(JSON.stringify(entry.log)),
  ...securitySettings(job.security),
});
({ produce, consume, transact })[job.action](kafka, job).catch((error) => {
  console.error(error);
  process.exit(1);
});
