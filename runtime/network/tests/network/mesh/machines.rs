//! Simulates machines and their containers with network namespaces. The namespace of the test acts
//! as the switch between the machines, and also as an outside client.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use skep_common::ContainerId;
use skep_network::mesh::{DEFAULT_PORT, IngressNetwork, LocalPeer, Mesh, MeshError, Overlay, OverlayEndpoint, Peer};
use skep_network::{
    Endpoint, EndpointSpec, Network, NetworkConfig, NetworkDriver, NetworkError, NetworkSpec, Subnet, hardware_address,
};
use tempfile::TempDir;

use crate::support::{
    Netns, call_udp_within, enter_test_machine, enter_test_machine_alone, finish_setup, run, wait_for,
};

/// Timeout for events that a test expects.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time to wait for one UDP answer.
const UDP_WAIT: Duration = Duration::from_millis(200);

/// Id of the overlay that is used in all tests.
pub(crate) const OVERLAY: &str = "overlay";

/// VXLAN network identifier of the test overlay.
pub(crate) const VNI: u32 = 0x1001;

impl Netns {
    pub(crate) fn ask(&self, address: impl Into<IpAddr>, port: u16) -> io::Result<String> {
        let address = address.into();
        self.inside(|| ask(address, port))
    }
}

/// Creates `N` machines that know each other. The machines are numbered from 1. The callback
/// `address` returns the VXLAN address of a machine. Returns `None` if the test cannot create
/// namespaces.
pub(crate) fn machines<const N: usize>(address: fn(u8) -> IpAddr) -> Option<[Machine; N]> {
    enter_test_machine().then(|| connect_machines(address))
}

/// Like [`machines`], but no other test runs at the same time. Use this if a new mesh needs the
/// tables and the tunnel of an old one (see [`enter_test_machine_alone`]).
pub(crate) fn machines_alone<const N: usize>(address: fn(u8) -> IpAddr) -> Option<[Machine; N]> {
    enter_test_machine_alone().then(|| connect_machines(address))
}

fn connect_machines<const N: usize>(address: fn(u8) -> IpAddr) -> [Machine; N] {
    run(&format!("ip link add switch up type bridge mcast_snooping 0 && {}", add_addresses(CLIENT, "switch")));
    let count = u8::try_from(N).unwrap();
    let mut numbers = 1..;
    let all = [(); N].map(|()| Machine::new(numbers.next().unwrap(), (1..=count).map(address).collect()));
    all.iter().for_each(Machine::join);
    all
}

/// The last number in the IP addresses of the outside client.
pub(crate) const CLIENT: u8 = 99;

pub(crate) fn ipv4(number: u8) -> IpAddr {
    [10, 92, 0, number].into()
}

pub(crate) fn ipv6(number: u8) -> IpAddr {
    [0xfd92, 0, 0, 0, 0, 0, 0, u16::from(number)].into()
}

fn add_addresses(number: u8, device: &str) -> String {
    format!("ip addr add {}/24 dev {device} && ip addr add {}/64 dev {device} nodad", ipv4(number), ipv6(number))
}

/// Returns the IPv4 and IPv6 overlay addresses that end in `host`, for a container or a balancer.
pub(crate) fn overlay_addresses(host: u8) -> [IpAddr; 2] {
    [[10, 5, 0, host].into(), [0xfd05, 0, 0, 0, 0, 0, 0, u16::from(host)].into()]
}

fn config() -> NetworkConfig {
    NetworkConfig { bridge_name: "sk0".into(), bridge_address: "10.99.0.1/24".parse().unwrap(), nft_table: "sk".into() }
}

/// A machine with a mesh.
pub(crate) struct Machine {
    pub(crate) number: u8,
    pub(crate) namespace: Netns,
    pub(crate) mesh: Mesh,
    pub(crate) network: Arc<Network>,
    /// Temporary directory that stores the mesh key.
    directory: TempDir,
    /// The addresses of all machines.
    addresses: Vec<IpAddr>,
}

impl Machine {
    fn new(number: u8, addresses: Vec<IpAddr>) -> Self {
        let (namespace, network) = (Netns::new(), Arc::new(Network::new(config())));
        let path = namespace.path();
        run(&format!("ip link add port{number} up master switch type veth peer name eth0 netns {path}"));
        namespace.run(&format!("ip link set lo up && ip link set eth0 up && {}", add_addresses(number, "eth0")));
        let directory = TempDir::new().unwrap();
        let mesh = Mesh::new(Arc::clone(&network), directory.path().join("key"));
        Self { number, namespace, mesh, network, directory, addresses }
    }

    /// Tells the mesh about all machines.
    fn join(&self) {
        self.change(|mesh| {
            self.set_peers(mesh);
            mesh.set_complete();
        });
    }

    pub(crate) fn local(&self, ingress: IngressNetwork) -> LocalPeer {
        let address = self.addresses[usize::from(self.number - 1)];
        LocalPeer { number: self.number.into(), address, port: DEFAULT_PORT, ingress, tests_tunnel: false }
    }

    pub(crate) fn set_peers(&self, mesh: &Mesh) {
        mesh.set_local(self.local(IngressNetwork::RESERVED));
        for (number, address) in (1..).zip(&self.addresses) {
            mesh.set_peer(number, Some(Peer { address: *address, public_key: None, is_key_only: false }));
        }
    }

    /// Changes the desired state, and applies it.
    pub(crate) fn change(&self, change: impl FnOnce(&Mesh) + Send) {
        self.namespace.inside(|| change(&self.mesh));
        self.apply();
    }

    /// Applies the mesh's desired state to the kernel. Tries again only while a port is in use: the
    /// mesh closes and binds a port when its address or its relay changes, and a child that another
    /// test has just forked keeps the old socket open until it calls `exec`.
    pub(crate) fn apply(&self) {
        wait_for("the ports of the mesh", || match self.namespace.inside(|| self.mesh.apply()) {
            Ok(()) => true,
            Err(MeshError::Machine(NetworkError::PortInUse { .. })) => false,
            Err(error) => panic!("{error:?}"),
        });
    }

    /// Runs the two reconciles after which new containers use the fast path.
    pub(crate) fn start_fast_path(&self) {
        self.namespace.inside(|| finish_setup(&self.network));
    }

    /// Simulates a daemon restart: replaces the mesh with a new, empty one.
    pub(crate) fn restart(&mut self) {
        let users = Arc::strong_count(&self.network);
        self.mesh = Mesh::new(Arc::clone(&self.network), self.directory.path().join("key"));
        // The repair thread keeps the old mesh, with its tables and ports, until its check ends.
        wait_for("the end of the old mesh", || Arc::strong_count(&self.network) == users);
    }

    /// Adds the overlay to the mesh, and returns the overlay's network spec.
    pub(crate) fn set_overlay(&self, is_encrypted: bool) -> NetworkSpec {
        let network = NetworkSpec {
            id: OVERLAY.into(),
            name: OVERLAY.into(),
            driver: NetworkDriver::Overlay,
            ipv4: Subnet::new("10.5.0.0/24".parse().unwrap()),
            ipv6: Some(Subnet::new("fd05::/64".parse().unwrap())),
            mtu: Some(self.mesh.overlay_mtu(is_encrypted)),
            ..NetworkSpec::default()
        };
        self.mesh.set_overlay(OVERLAY, Some(Overlay { vni: VNI, bridge: network.bridge(), is_encrypted, mtu: None }));
        network
    }

    /// Starts a container on the overlay. `host` is the last number in the container's addresses,
    /// and is also the container's name.
    pub(crate) fn start(&self, host: u8) -> Container {
        self.start_with(host, false)
    }

    pub(crate) fn start_with(&self, host: u8, is_encrypted: bool) -> Container {
        self.start_on(self.network.gateway_network(), host, is_encrypted)
    }

    /// Starts a container that also has an IPv6 address on the gateway network.
    pub(crate) fn start_with_ipv6(&self, host: u8) -> Container {
        assert!(self.namespace.inside(|| self.network.use_ipv6()));
        self.start_on(self.network.gateway_network().with_own_ipv6(), host, false)
    }

    fn start_on(&self, gateway: NetworkSpec, host: u8, is_encrypted: bool) -> Container {
        let (id, namespace) = (ContainerId::new(format!("c{host}")).unwrap(), Netns::new());
        let addresses @ [IpAddr::V4(ipv4), IpAddr::V6(ipv6)] = overlay_addresses(host) else { unreachable!() };
        let endpoints = self.namespace.inside(|| {
            let network = self.set_overlay(is_encrypted);
            let overlay = EndpointSpec { network, ipv4: Some(ipv4), ipv6: Some(ipv6), ..EndpointSpec::default() };
            let gateway = EndpointSpec { network: gateway, ..EndpointSpec::default() };
            let endpoints = self.network.lease_endpoints(&id, &[overlay, gateway]).unwrap();
            self.network.attach_endpoints(&id, namespace.0.as_fd(), &endpoints).unwrap();
            self.apply();
            endpoints
        });
        namespace.inside(|| serve(host));
        let endpoint =
            OverlayEndpoint { addresses: addresses.into(), hardware: hardware_address(ipv4), peer: self.number.into() };
        let (gateway, gateway_ipv6) = (endpoints[1].ipv4, endpoints[1].ipv6);
        let container = Container { id, namespace, endpoint, endpoints, gateway, gateway_ipv6 };
        container.attach(&self.mesh);
        container
    }
}

/// Tells all machines about the containers.
pub(crate) fn announce(machines: &[&Machine], containers: &[&Container]) {
    let endpoints: Vec<_> = containers.iter().map(|container| container.endpoint.clone()).collect();
    machines.iter().for_each(|machine| machine.change(|mesh| mesh.set_endpoints(OVERLAY, "all", endpoints.clone())));
}

/// A container with TCP and UDP servers on port 80.
pub(crate) struct Container {
    pub(crate) id: ContainerId,
    pub(crate) namespace: Netns,
    pub(crate) endpoint: OverlayEndpoint,
    endpoints: Vec<Endpoint>,
    /// The container's address on the gateway network.
    pub(crate) gateway: Ipv4Addr,
    pub(crate) gateway_ipv6: Option<Ipv6Addr>,
}

impl Container {
    pub(crate) fn attach(&self, mesh: &Mesh) {
        mesh.attach(&self.id, self.namespace.0.as_fd(), &self.endpoints).unwrap();
    }

    pub(crate) fn backend(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.gateway, 80)
    }
}

/// Starts servers that reply with "`name` sees CLIENT", where CLIENT is the client's address. After
/// that, the TCP server echoes all data.
fn serve(name: u8) {
    let answer = move |client: SocketAddr| format!("{name} sees {}", client.ip().to_canonical());
    let (listener, socket) = (TcpListener::bind("[::]:80").unwrap(), UdpSocket::bind("[::]:80").unwrap());
    std::thread::spawn(move || {
        while let Ok((stream, client)) = listener.accept() {
            std::thread::spawn(move || {
                (&stream)
                    .write_all((answer(client) + "\n").as_bytes())
                    .and_then(|()| io::copy(&mut &stream, &mut &stream))
            });
        }
    });
    std::thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut [0; 64]) {
            let _ = socket.send_to(answer(client).as_bytes(), client);
        }
    });
}

/// Opens a connection, and returns it with the server's answer.
pub(crate) fn open(address: impl Into<IpAddr>, port: u16) -> io::Result<(String, TcpStream)> {
    let stream = TcpStream::connect_timeout(&SocketAddr::new(address.into(), port), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line)?;
    Ok((line.trim_end().to_owned(), stream))
}

/// Returns the answer of a TCP server.
pub(crate) fn ask(address: impl Into<IpAddr>, port: u16) -> io::Result<String> {
    open(address, port).map(|(answer, _)| answer)
}

/// Returns whether the server refuses a connection.
pub(crate) fn is_refused(answer: io::Result<String>) -> bool {
    answer.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Sends data in full-size packets, and checks that the server sends the data back.
pub(crate) fn echo(mut stream: &TcpStream) {
    let (sent, mut received) = (vec![7; 20_000], vec![0; 20_000]);
    stream.write_all(&sent).unwrap();
    io::Read::read_exact(&mut stream, &mut received).unwrap();
    assert!(sent == received);
}

/// Sends a datagram, and returns the next answer. Waits only for a short time.
pub(crate) fn ask_udp(socket: &UdpSocket, address: impl Into<IpAddr>, port: u16) -> Option<String> {
    call_udp_within(socket, address.into(), port, UDP_WAIT)
}

/// Sends datagrams until the expected answer arrives.
pub(crate) fn wait_for_udp(socket: &UdpSocket, address: IpAddr, port: u16, answer: &str) {
    wait_for(answer, || ask_udp(socket, address, port).as_deref() == Some(answer));
}

pub(crate) fn udp_socket() -> UdpSocket {
    UdpSocket::bind("[::]:0").unwrap()
}
