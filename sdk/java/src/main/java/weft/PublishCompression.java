package weft;

/** The compression of published events; see {@link ProducerBuilder#compression}. */
public enum PublishCompression {
  /** Sends events as they are. */
  NONE,
  /** Compresses events on their way to the node, which also stores them compressed. */
  GZIP
}
