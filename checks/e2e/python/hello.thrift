// What the Thrift programs of this folder speak.

exception Refusal {
  1: i32 code,
  2: string why,
}

service Hello {
  string say(1: string id, 2: string data) throws (1: Refusal refusal),
  oneway void note(1: string id),
}
