//! An edge with its configuration, as a daemon runs it.

use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, LazyLock};

use rustix::process::Pid;
use skep_edge::{
    AccessQuery, AccessRecord, EDGE_WORD, Edge, EdgeConfig, EdgeError, EdgeOptions, EdgeRoute, PEER_NAME, PeerTls,
    PemIdentity, PortRole, RouteOptions, SecretText, Upstream,
};
use tempfile::TempDir;

use crate::program::TestProgram;

pub(crate) const HOST: &str = "shop.test";

pub(crate) static SITE: LazyLock<PemIdentity> = LazyLock::new(|| identity(HOST));
pub(crate) static PEER: LazyLock<PemIdentity> = LazyLock::new(|| identity(PEER_NAME));

pub(crate) fn identity(name: &str) -> PemIdentity {
    let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    PemIdentity { chain: made.cert.pem(), key: SecretText(made.signing_key.serialize_pem()) }
}

/// Returns an address that no other test uses.
pub(crate) fn new_address(port: u16) -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [low, high, ..] = std::process::id().to_le_bytes();
    ([127, high | 0x80, low, NEXT.fetch_add(1, Ordering::Relaxed)], port).into()
}

/// Returns a command that runs the edge. One test of this program is also its entry point.
pub(crate) fn command() -> Vec<OsString> {
    let arguments = ["--exact", "lifecycle::edge_has_no_privileges", EDGE_WORD, "--test-threads=1"];
    [std::env::current_exe().unwrap().into()].into_iter().chain(arguments.map(OsString::from)).collect()
}

pub(crate) fn route(host: &str, path: &str) -> EdgeRoute {
    let name = "web".to_owned();
    EdgeRoute {
        host: host.into(),
        path: path.into(),
        service: name.clone(),
        upstream: name,
        plain_http: true,
        ..EdgeRoute::default()
    }
}

pub(crate) struct TestNode {
    pub(crate) dir: TempDir,
    pub(crate) edge: Edge,
    pub(crate) config: EdgeConfig,
    pub(crate) options: EdgeOptions,
}

impl TestNode {
    /// Prepares a node with one route for [`HOST`].
    pub(crate) fn new(programs: &[&TestProgram]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ip = new_address(0).ip();
        let ports = [(PortRole::Http, 21080), (PortRole::Https, 21443), (PortRole::Peer, 21444)];
        let config = EdgeConfig {
            listen: ports.map(|(role, port)| (role, (ip, port).into())).into(),
            routes: vec![route(HOST, "")],
            peer_tls: Some(PeerTls { roots: PEER.chain.clone(), identity: PEER.clone() }),
            certificates: [(HOST.to_owned(), SITE.clone())].into(),
            ..EdgeConfig::default()
        };
        let mut node = Self { edge: Edge::new(dir.path(), command()), dir, config, options: EdgeOptions::default() };
        node.web().tasks = programs.iter().map(|program| program.task.clone()).collect();
        node
    }

    pub(crate) async fn start(programs: &[&TestProgram]) -> Self {
        let node = Self::new(programs);
        node.apply().await;
        node
    }

    /// Starts a node with one program, after a change of the configuration.
    pub(crate) async fn with(edit: impl FnOnce(&mut EdgeConfig)) -> (Self, TestProgram) {
        Self::with_options(|config, _| edit(config)).await
    }

    pub(crate) async fn with_options(edit: impl FnOnce(&mut EdgeConfig, &mut EdgeOptions)) -> (Self, TestProgram) {
        let program = TestProgram::start("a");
        let mut node = Self::new(&[&program]);
        edit(&mut node.config, &mut node.options);
        node.apply().await;
        (node, program)
    }

    /// Starts a node without tasks, and the node of the programs behind it.
    pub(crate) async fn two_hops(programs: &[&TestProgram]) -> [Self; 2] {
        let back = Self::start(programs).await;
        let mut front = Self::new(&[]);
        front.web().nodes = vec![(back.peer(), programs.len().max(1).try_into().unwrap())];
        front.apply().await;
        [front, back]
    }

    pub(crate) fn web(&mut self) -> &mut Upstream {
        self.config.upstreams.entry("web".to_owned()).or_default()
    }

    pub(crate) fn web_options(&mut self) -> &mut RouteOptions {
        self.options.routes.entry("web".to_owned()).or_default()
    }

    pub(crate) fn peer(&self) -> SocketAddr {
        self.config.listen[&PortRole::Peer]
    }

    pub(crate) fn http(&self) -> SocketAddr {
        self.config.listen[&PortRole::Http]
    }

    pub(crate) async fn problems(&self) -> Vec<EdgeError> {
        self.edge.apply(Arc::new(self.config.clone()), Arc::new(self.options.clone())).await.unwrap()
    }

    pub(crate) async fn apply(&self) {
        assert_eq!(self.problems().await, []);
    }

    /// Continues with a new daemon. Its program is another file than that of the previous `version`.
    pub(crate) async fn upgrade(&mut self, version: usize) {
        let wrapper = OsString::from(["/usr/bin/env", "/usr/bin/nohup"][version % 2]);
        self.edge = Edge::new(self.dir.path(), [vec![wrapper], command()].concat());
        self.apply().await;
    }

    /// Returns the selected records of the access log.
    pub(crate) async fn records(&self, query: AccessQuery) -> Vec<AccessRecord> {
        self.edge.noted_log(query).await.unwrap().into_iter().map(|it| it.record).collect()
    }

    /// Waits until the access log has a number of records.
    pub(crate) async fn log(&self, count: usize) -> Vec<AccessRecord> {
        let read = async || self.records(AccessQuery::default()).await;
        crate::until(async || read().await.len() >= count).await;
        read().await
    }

    /// Returns the processes of this node that have a name. Only root can see their directories.
    pub(crate) fn processes(&self, name: &str) -> Vec<Pid> {
        let own = fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .filter(|entry| fs::read_link(entry.path().join("cwd")).is_ok_and(|dir| dir.starts_with(self.dir.path())));
        // The watcher runs in the thread of a test.
        let threads = own.flat_map(|entry| fs::read_dir(entry.path().join("task"))).flatten().flatten();
        let named = threads.filter(|it| fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it.trim() == name));
        named.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)).collect()
    }

    pub(crate) fn proxy(&self) -> Pid {
        *self.processes("skep:edge").first().expect("the proxy runs, and the test is root")
    }

    pub(crate) fn peak_memory_mib(&self) -> u64 {
        process_status(self.proxy(), "VmHWM:").parse::<u64>().unwrap() >> 10
    }
}

pub(crate) fn process_status(process: Pid, field: &str) -> String {
    let text = fs::read_to_string(format!("/proc/{}/status", process.as_raw_nonzero())).unwrap();
    text.split_whitespace().skip_while(|word| *word != field).nth(1).unwrap().to_owned()
}
