exception Refusal {
  1: string why,
}

service Worker {
  // Returns immediately. Weft calls it as a health check.
  void ping(),
  // Works for `ms` milliseconds.
  string work(1: i32 ms) throws (1: Refusal refusal),
}
