service Cart {
  // Returns the name of the instance that served `user`.
  string get(1: string user),
}
