//! The standard services of gRPC: reflection and health.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use skep_proto::pb;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{self, HealthServer};
use tonic_health::server::{HealthReporter, HealthService};
use tonic_reflection::pb::v1::server_reflection_server::SERVICE_NAME as REFLECTION;
use tonic_reflection::pb::v1alpha::server_reflection_server::SERVICE_NAME as OLD_REFLECTION;
use tonic_reflection::server::Builder;
use tower::Service;
use tower::util::BoxCloneSyncService;

use crate::gate::{ResponseFuture, refuse};
use crate::leader_contact::LeaderContact;

/// A reflection service. It is built at its first call, because most nodes never need its memory.
type Reflection = LazyLock<BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Infallible>>;

const VALID: &str = "the build has checked the descriptors";
static V1: Reflection = LazyLock::new(|| BoxCloneSyncService::new(reflection().build_v1().expect(VALID)));
static V1_ALPHA: Reflection = LazyLock::new(|| BoxCloneSyncService::new(reflection().build_v1alpha().expect(VALID)));

fn reflection() -> Builder<'static> {
    let builder = Builder::configure()
        .register_encoded_file_descriptor_set(pb::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .with_service_name(health_server::SERVICE_NAME);
    pb::PUBLIC_SERVICES.iter().fold(builder, |builder, name| builder.with_service_name(*name))
}

/// Answers the calls of the package `grpc`.
#[derive(Clone, Debug)]
pub(crate) struct StandardServices {
    health: Arc<HealthService>,
    reporter: HealthReporter,
}

impl StandardServices {
    /// The daemon as a whole always serves. The cluster's services serve while the gate is open.
    pub(crate) fn new(mut is_open: watch::Receiver<bool>) -> Self {
        let reporter = HealthReporter::new();
        let health = Arc::new(HealthService::from_health_reporter(reporter.clone()));
        let services = Self { health, reporter: reporter.clone() };
        is_open.mark_changed();
        tokio::spawn(async move {
            while is_open.changed().await.is_ok() {
                let status = if *is_open.borrow() { ServingStatus::Serving } else { ServingStatus::NotServing };
                for service in pb::PUBLIC_SERVICES {
                    let is_local = *service == pb::local_server::SERVICE_NAME;
                    reporter.set_service_status(service, if is_local { ServingStatus::Serving } else { status }).await;
                }
            }
        });
        services
    }

    /// Adds the health name that needs a leader.
    pub(crate) fn with_quorum(self, mut contact: watch::Receiver<LeaderContact>) -> Self {
        let reporter = self.reporter.clone();
        contact.mark_changed();
        tokio::spawn(async move {
            while contact.changed().await.is_ok() {
                let has_leader = *contact.borrow() == LeaderContact::Present;
                let status = if has_leader { ServingStatus::Serving } else { ServingStatus::NotServing };
                reporter.set_service_status("skep.quorum", status).await;
            }
        });
        self
    }

    pub(super) fn call(&self, request: http::Request<Body>) -> ResponseFuture {
        match request.uri().path().split('/').nth(1) {
            Some(health_server::SERVICE_NAME) => HealthServer::from_arc(Arc::clone(&self.health)).call(request),
            Some(REFLECTION) => V1.clone().call(request),
            Some(OLD_REFLECTION) => V1_ALPHA.clone().call(request),
            _ => refuse(Status::unimplemented("the daemon has no such service")),
        }
    }
}
