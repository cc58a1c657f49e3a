package weft;

import weft.v1.PublishOpen;

/** The validated settings of a producer. An empty name means an anonymous producer. */
record ProducerSettings(
    PublishOpen open,
    String name,
    int lingerMs,
    int bufferBytes,
    long timeoutMs,
    PublishCompression compression,
    Metrics metrics) {}
