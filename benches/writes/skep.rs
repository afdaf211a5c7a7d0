//! Creates services that have no replicas. Uses the local socket of the daemon, or TLS with a token.

use std::path::PathBuf;

use anyhow::Context;
use hyper_util::rt::TokioIo;
use skep_daemon::remote::proof;
use skep_docker::{CallMetadata, DaemonChannel};
use skep_proto::model::BearerToken;
use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use tokio::net::{TcpStream, UnixStream};
use tonic::transport::Endpoint;

#[derive(Clone)]
pub(crate) struct Writer {
    control: ControlClient<DaemonChannel>,
    /// The spec that all services have in common. Only the name differs.
    spec: pb::ServiceSpec,
}

impl Writer {
    pub(crate) async fn new(socket: &str) -> anyhow::Result<Self> {
        let path = PathBuf::from(socket);
        let connector = tower::service_fn(move |_| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        let channel = Endpoint::from_static("http://skep").connect_with_connector(connector).await;
        let channel = channel.with_context(|| format!("connect to {socket}"))?;
        Ok(Self { control: ControlClient::new(CallMetadata::default().on(channel)), spec: spec() })
    }

    /// Connects to the address of the API with the token in `SKEP_TOKEN`.
    pub(crate) async fn remote(address: std::net::SocketAddr) -> anyhow::Result<Self> {
        let token: BearerToken = std::env::var("SKEP_TOKEN").context("read SKEP_TOKEN")?.parse()?;
        let connector = tower::service_fn(move |_| async move {
            let tcp = TcpStream::connect(address).await?;
            tcp.set_nodelay(true)?;
            proof::connect(tcp, "localhost", &token).await.map(TokioIo::new)
        });
        let channel = Endpoint::from_static("http://skep").connect_with_connector(connector).await;
        let channel = channel.with_context(|| format!("connect to {address}"))?;
        Ok(Self { control: ControlClient::new(CallMetadata::default().with_token(&token).on(channel)), spec: spec() })
    }

    pub(crate) async fn write(&mut self, key: String) -> anyhow::Result<()> {
        let spec = pb::ServiceSpec { name: key, ..self.spec.clone() };
        self.control
            .create_service(pb::CreateServiceRequest {
                spec: Some(Box::new(spec)),
                zeros: pb::Zeros::Literal.into(),
                ..Default::default()
            })
            .await?;
        Ok(())
    }
}

fn spec() -> pb::ServiceSpec {
    let container = pb::ContainerSpec { image: "skep/hello".to_owned(), ..pb::ContainerSpec::default() };
    let task = pb::TaskSpec { container: Some(container), ..pb::TaskSpec::default() };
    pb::ServiceSpec {
        labels: [("value".to_owned(), "x".repeat(super::etcd::VALUE_BYTES))].into(),
        task: Some(task),
        mode: Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas: 0 })),
        ..pb::ServiceSpec::default()
    }
}
