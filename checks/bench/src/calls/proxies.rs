//! Starts the echo server and the third-party proxies, if they are installed.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::Protocol;

/// A process that is killed when it is dropped.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn start(command: &mut Command) -> Result<Process> {
        let name = command.get_program().to_string_lossy().into_owned();
        let child = command.stdin(Stdio::null()).spawn().with_context(|| format!("start {name}"))?;
        Ok(Process(child))
    }

    /// Returns the IDs of this process and its direct children.
    pub(crate) fn tree(&self) -> Vec<u32> {
        let id = self.0.id();
        let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
        std::iter::once(id).chain(children.split_whitespace().filter_map(|child| child.parse().ok())).collect()
    }

    /// Sends SIGTERM until the process exits, for up to 10 s. Returns whether it did.
    fn terminate(&mut self) -> bool {
        (0..200).any(|_| {
            let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
            std::thread::sleep(Duration::from_millis(50));
            matches!(self.0.try_wait(), Ok(Some(_)))
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // An instrumented agent writes its profile when it exits, but not when it is killed.
        if std::env::var_os("LLVM_PROFILE_FILE").is_some() && self.terminate() {
            return;
        }
        for id in self.tree() {
            let pid = i32::try_from(id).ok().and_then(Pid::from_raw);
            let _ = pid.map(|pid| kill_process(pid, Signal::KILL));
        }
        let _ = self.0.wait();
    }
}

/// A running third-party proxy.
pub(crate) struct Proxy {
    pub(crate) address: String,
    pub(crate) processes: Vec<Process>,
}

/// Checks that a program is in `PATH`.
///
/// # Errors
/// If it is missing, the error includes `install_hint`.
pub(crate) fn installed(program: &str, install_hint: &str) -> Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    ensure!(
        std::env::split_paths(&path).any(|it| it.join(program).is_file()),
        "{program} is not in PATH: {install_hint}"
    );
    Ok(())
}

/// Starts the echo server, and returns its process and address.
pub(crate) fn start_echo(protocol: Protocol) -> Result<(Process, String)> {
    let executable = std::env::current_exe().context("find this executable")?;
    let mut process = Process::start(Command::new(executable).args(["echo", protocol.name()]).stdout(Stdio::piped()))?;
    let mut port = String::new();
    BufReader::new(process.0.stdout.take().context("its stdout")?).read_line(&mut port)?;
    Ok((process, format!("127.0.0.1:{}", port.trim())))
}

pub(crate) fn free_address() -> Result<String> {
    Ok(TcpListener::bind("127.0.0.1:0").context("find a free port")?.local_addr()?.to_string())
}

/// Starts nginx in front of a gRPC or HTTP/1.1 echo server.
pub(super) fn start_nginx(directory: &Path, echo: &str, protocol: Protocol) -> Result<Proxy> {
    installed("nginx", "install the package `nginx`")?;
    let address = free_address()?;
    let (protocol_option, pass) = match protocol {
        Protocol::Grpc => (" http2", "grpc_pass grpc://echo; grpc_read_timeout 1h; grpc_send_timeout 1h;"),
        _ => ("", "proxy_pass http://echo; proxy_http_version 1.1; proxy_set_header Connection \"\";"),
    };
    let root = directory.display();
    let text = format!(
        "daemon off; worker_processes 2; pid {root}/nginx.pid; error_log {root}/nginx.log;
         events {{ worker_connections 4096; }}
         http {{
           access_log off;
           client_body_temp_path {root}/a; proxy_temp_path {root}/b; fastcgi_temp_path {root}/c;
           uwsgi_temp_path {root}/d; scgi_temp_path {root}/e;
           upstream echo {{ server {echo}; keepalive 64; keepalive_requests 100000000; }}
           server {{
             listen {address}{protocol_option}; keepalive_requests 100000000; client_max_body_size 0;
             location / {{ {pass} }}
           }}
         }}"
    );
    let file = directory.join("nginx.conf");
    fs::write(&file, text)?;
    let log = fs::File::create(directory.join("nginx.out"))?;
    start_proxy(Command::new("nginx").arg("-c").arg(&file).arg("-p").arg(directory).stderr(log), address)
}

/// Starts HAProxy in front of an echo server: in HTTP mode for gRPC and HTTP/1.1, and in TCP mode for Thrift.
pub(crate) fn start_haproxy(directory: &Path, echo: &str, protocol: Protocol) -> Result<Proxy> {
    installed("haproxy", "install the package `haproxy`")?;
    let address = free_address()?;
    let (mode, protocol_option, reuse) = match protocol {
        Protocol::Grpc => ("http", " proto h2", ""),
        // Without `http-reuse`, HAProxy opens a backend connection for each client's first request.
        Protocol::Http => ("http", "", "http-reuse always\n  "),
        Protocol::Thrift => ("tcp", "", ""),
    };
    let text = format!(
        "global\n  nbthread 2\n\
         defaults\n  mode {mode}\n  timeout connect 5s\n  timeout client 1h\n  timeout server 1h\n\
         frontend clients\n  bind {address}{protocol_option}\n  default_backend echo\n\
         backend echo\n  {reuse}server one {echo}{protocol_option}\n"
    );
    let file = directory.join("haproxy.cfg");
    fs::write(&file, text)?;
    let log = fs::File::create(directory.join("haproxy.out"))?;
    start_proxy(Command::new("haproxy").arg("-db").arg("-f").arg(&file).stderr(log), address)
}

/// Starts a proxy, and waits briefly in case it rejects its configuration and exits.
pub(crate) fn start_proxy(command: &mut Command, address: String) -> Result<Proxy> {
    let mut process = Process::start(command)?;
    std::thread::sleep(Duration::from_millis(500));
    let ended = process.0.try_wait()?;
    ensure!(ended.is_none(), "the proxy exited immediately: {ended:?}");
    Ok(Proxy { address, processes: vec![process] })
}
