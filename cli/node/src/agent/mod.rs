//! `weft agent`: binds the agent's ports, and runs it until a shutdown signal.

mod addresses;
mod capture;
mod closed_sockets;
mod handover;
mod listener;
mod listening_ports;
#[cfg(target_os = "linux")]
mod notifications;
mod pod;
mod rules;
#[cfg(target_os = "linux")]
mod sock_diag;
mod state_file;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_agent::{Agent, AgentError, CaptureRules, Destination, Offer, Platform, ServedPort, SourceRules, StateStore};
use weft_cli_base::args::{self, AgentPort};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_cli_base::signals::ShutdownSignals;
use weft_cluster_registry::registry::names;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::{Host, Listener};
use weft_node::config::LogConfig;
use weft_sdk::{HealthCheck, Token};

use handover::Ports;
use listener::PortListener;

/// The interval between reads of the token file.
const TOKEN_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The rules that `weft cni` installs from outside a pod.
#[cfg(target_os = "linux")]
pub const PACKET_RULES: weft_kubernetes_cli::cni::PacketRules = weft_kubernetes_cli::cni::PacketRules {
    install: rules::install,
    open: |port| Ok(Box::new(rules::MarkerSender::new(port)?)),
};

pub async fn run(args: args::Agent, target: &Target, output: &mut Output) -> Result<(), Failure> {
    check_ports(&args)?;
    if let Some(user) = args.print_rules {
        return rules::commands(&args, user).iter().try_for_each(|rule| output.line(format_args!("{rule}")));
    }
    if let Some(user) = args.pod.install_rules {
        return if args.pod.incoming_only {
            rules::install_without_agent(args, user)
        } else {
            rules::install(&args, user)
        };
    }
    if let Some(ip) = args.pod.pod_ip.filter(|_| args.pod.deregister) {
        return pod::deregister(ip).await;
    }

    for AgentPort { address, .. } in args.ports.iter().filter(|port| port.names_address) {
        // Plaintext must not cross the network.
        std::net::UdpSocket::bind((address.ip(), 0)).map_err(|error| {
            Failure::invalid(format!("--serve names {address}, which is not an address of this host: {error}"))
        })?;
    }

    if args.check {
        let client = target.connect_following_redirects().await?;
        let listed = match args.ports.is_empty() {
            true => client.cluster().members().await.map(drop),
            false => client.services().list().await.map(drop),
        };
        return Ok(listed?);
    }

    let stop = stop_on_signal()?;
    let mut log = LogConfig::default();
    log.filter = std::env::var("WEFT_LOG__FILTER").unwrap_or(log.filter);
    weft_node::start_log(&log).map_err(Failure::invalid)?;
    let descriptors_max = weft_host::descriptors::raise_limit();
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));

    let has_scheme = |scheme| target.servers.iter().any(|server| server.starts_with(scheme));
    let tls = Some(target.tls()?).filter(|tls| has_scheme("https://") || (tls.is_set() && !has_scheme("http://")));
    let servers =
        target.servers.iter().map(|server| server.split_once("://").map_or(&**server, |(_, address)| address));
    let servers: Vec<String> = servers.map(str::to_owned).collect();

    // A service manager stops a predecessor once this agent waits for its ports, so mistakes must show before.
    let token = target.token()?;
    tls.as_ref().map(|tls| tls.config(&[])).transpose()?;
    if !args.ports.is_empty() {
        std::net::UdpSocket::bind((args.listen.ip(), 0))
            .map_err(|error| Failure::failed(format!("cannot listen on {}: {error}", args.listen)))?;
    }

    let mut sockets = Ports::default();
    let mut upstreams: Vec<(Box<dyn Listener>, Destination)> = Vec::new();
    let mut entrances = BTreeMap::new();
    for &(address, ref alias) in &args.upstreams {
        let listener = PortListener::open(&mut sockets, address).await?;
        entrances.insert(listener.local_addr(), listener.entrance(sockets.released.clone()));
        upstreams.push((Box::new(listener), Destination::Fixed(alias.clone())));
    }
    if let Some(port) = args.capture {
        upstreams.extend(
            capture::listen(&mut sockets, port).await?.into_iter().map(|listener| (listener, Destination::Original)),
        );
    }
    let mut inbound = None;
    let serving = watch::Sender::new(true);
    if !args.ports.is_empty() {
        let local = args.pod.pod_ip.map_or(args.listen, |ip| SocketAddr::new(ip, args.listen.port()));
        let listener = PortListener::open(&mut sockets, local).await?;
        let bound = listener.local_addr();
        let (address, own_ip) = match &args.advertise {
            Some(address) => (address.clone(), args.pod.pod_ip),
            None => {
                let own = reachable_address(&*host, bound, &servers).await?;
                (own.to_string(), Some(own.ip()))
            }
        };
        let listen_ip = args.listen.ip();
        let read_ips = move || addresses::of_workload(listen_ip, own_ip);
        let ips = read_ips();
        let mut listeners = addresses::listen_on_others(&mut sockets, bound, &ips).await;
        listeners.push(Box::new(listener));
        let ips = addresses::follow(bound, ips, read_ips);
        let ports = args.ports.iter().map(|port| served_port(port.clone(), &ips, &args)).collect();
        inbound = Some((
            listeners,
            Offer {
                client: target.following_redirects()?.timeout(REQUEST_TIMEOUT).start()?,
                address,
                metadata: args.metadata.clone(),
                ports,
                serving: serving.subscribe(),
                is_ephemeral: args.ephemeral || args.pod.pod_ip.is_some(),
                registered: watch::Sender::new(false),
            },
        ));
    }

    let pod = if args.serve_pod { Some(pod::of(&args, &mut sockets).await?) } else { None };
    // A successor retries a denied registration, because its exit would stop the host's other services.
    let _serving = sockets.has_predecessor().then_some(serving);

    let store: Arc<dyn StateStore> = match args.state_dir.clone() {
        Some(directory) => Arc::new(state_file::StateFile { directory }),
        None => Arc::new(state_file::MemoryState::default()),
    };
    let platform = Platform {
        descriptors_max: Some(descriptors_max),
        entrances,
        successor: sockets.released.clone(),
        state: Some(store.clone()),
        ..platform(&args)?
    };
    let mut agent = Agent {
        servers,
        tls,
        token: follow_token(token),
        namespace: target.namespace.clone(),
        zone: args.zone.unwrap_or_default(),
        upstreams,
        inbound,
        pod,
        drain_timeout: args.drain_timeout,
        platform,
    };
    pod::attach(&mut agent, &args.pod, &host, &mut sockets).await?;
    sockets.start(store, stop.clone()).await?;
    tracing::info!(namespace = agent.namespace, tls = agent.tls.is_some(), "the agent is listening");
    // This fails only if systemd has gone.
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    agent.run(host, stop).await.map_err(|error| match error {
        AgentError::Client(error) => error.into(),
        AgentError::Certificate(error) => Failure::failed(error.to_string()),
    })
}

fn platform(args: &args::Agent) -> Result<Platform, Failure> {
    let rules = args.capture.filter(|_| cfg!(target_os = "linux")).map(rules::MarkerSender::new).transpose()?;
    if rules.as_ref().is_some_and(rules::MarkerSender::has_wrong_user) {
        return Err(Failure::invalid(
            "the packet rules name another user, and would redirect the agent's own connections: run it as that user",
        ));
    }
    let has_source_rules = cfg!(target_os = "linux") && rules::translates_sources(args);
    let source_rules = has_source_rules.then(|| rules::MarkerSender::new(args.listen.port().max(1))).transpose()?;
    let probe_port = args.pod.pod_ip.map(|_| weft_kubernetes_cli::lifecycle::PROBE_PORT);
    let has_connections = args.capture.is_some() || !args.ports.is_empty() || args.serve_pod;
    Ok(Platform {
        rules: rules.map(|rules| Arc::new(rules) as Arc<dyn CaptureRules>),
        source_rules: source_rules.map(|rules| Box::new(rules) as Box<dyn SourceRules>),
        closes_destinations: args.close_destinations,
        closed_sockets: has_connections.then(closed_sockets::follow).flatten(),
        list_listeners: cfg!(target_os = "linux").then_some(listening_ports::list),
        own_ports: probe_port.into_iter().chain([args.listen.port()]).collect(),
        ..Platform::default()
    })
}

fn check_ports(args: &args::Agent) -> Result<(), Failure> {
    let mut services = BTreeSet::new();
    for AgentPort { service, address, .. } in &args.ports {
        names::check_service("service", service).map_err(Failure::invalid)?;
        if !services.insert(service) {
            return Err(Failure::invalid(format!("--serve names {service} twice: use one service for each port")));
        }
        if args.upstreams.iter().any(|(upstream, _)| upstream == address) {
            return Err(Failure::invalid(format!("--serve and --upstream both use {address}: move the upstream")));
        }
    }
    for service in &args.proxy_protocol {
        let port = args.ports.iter().find(|port| port.service == *service && service.starts_with(names::TCP));
        if port.is_none() {
            return Err(Failure::invalid(format!("--proxy-protocol names {service}: use a TCP service of --serve")));
        }
    }
    Ok(())
}

fn served_port(port: AgentPort, ips: &watch::Receiver<Vec<IpAddr>>, args: &args::Agent) -> ServedPort {
    let AgentPort { service, address, names_address, check } = port;
    ServedPort {
        has_proxy_protocol: args.proxy_protocol.contains(&service),
        service,
        address,
        names_address,
        check: HealthCheck { kind: Some(check), ..HealthCheck::default() },
        metadata: addresses::follow_metadata(ips.clone(), address.port(), args.metadata.clone()),
    }
}

/// Replaces a wildcard address with the local one on the route to a server.
async fn reachable_address(host: &dyn Host, bound: SocketAddr, servers: &[String]) -> Result<SocketAddr, Failure> {
    if !bound.ip().is_unspecified() {
        return Ok(bound);
    }
    for server in servers {
        let found = host.resolve(server).await.unwrap_or_default();
        if let Some(ip) =
            found.iter().filter(|it| it.is_ipv4() || bound.is_ipv6()).find_map(|it| host.source_ip(*it).ok())
        {
            return Ok(SocketAddr::new(ip, bound.port()));
        }
    }
    Err(Failure::invalid(format!("there is no route from {bound} to --server: correct it, or set --advertise")))
}

fn follow_token(token: Option<Token>) -> watch::Receiver<String> {
    let (texts, text) = watch::channel(token.as_ref().map(Token::text).unwrap_or_default().to_owned());
    if let Some(token) = token {
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(TOKEN_INTERVAL).await;
                let current = token.refreshed(Duration::ZERO);
                if *texts.borrow() != current.text() {
                    tracing::info!("the token has changed");
                    texts.send_replace(current.text().to_owned());
                }
            }
        });
    }
    text
}

fn stop_on_signal() -> Result<CancellationToken, Failure> {
    let mut signals = ShutdownSignals::for_node()?;
    let stop = CancellationToken::new();
    let stopping = stop.clone();
    tokio::spawn(async move {
        signals.next().await;
        tracing::info!("draining; send the signal again to exit immediately");
        stopping.cancel();
        signals.next().await;
        std::process::exit(1);
    });
    Ok(stop)
}
