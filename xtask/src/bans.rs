//! The items that `cluster/clippy.toml` and `node/clippy.toml` must ban. Clippy enforces the bans, and this list keeps
//! one from being removed unnoticed.

/// Functions that bypass the `Host`: clocks, random numbers, files, tasks and threads.
pub(crate) const METHODS: &[&str] = &[
    "std::time::Instant::now",
    "std::time::SystemTime::now",
    "std::thread::spawn",
    "std::fs::read",
    "std::fs::write",
    "std::fs::read_to_string",
    "std::fs::create_dir_all",
    "std::fs::remove_file",
    "std::fs::rename",
    "tokio::spawn",
    "tokio::task::spawn",
    "tokio::task::spawn_blocking",
    "tokio::fs::read",
    "tokio::fs::write",
    "rand::rng",
    "rand::random",
];

/// Types that bypass the `Host`: files and sockets.
pub(crate) const TYPES: &[&str] = &[
    "std::fs::File",
    "std::fs::OpenOptions",
    "tokio::fs::File",
    "tokio::net::TcpListener",
    "tokio::net::TcpStream",
    "tokio::net::UdpSocket",
];
