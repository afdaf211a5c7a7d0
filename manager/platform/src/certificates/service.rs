//! The RPCs for the settings of ACME, and for a try on request.

use std::time::Duration;

use skep_proto::model::route::plain_host;
use skep_proto::pb::certificates_server::Certificates;
use skep_proto::pb::{self, CertificateUpdate};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::run::{default_directory, wait_for_edges, write};
use super::settings::AcmeChoice;
use super::{CertificateCallError, attempts, schedule, settings};
use skep_manager_state::store::{StoreView, Topics};
use skep_manager_state::sys;

/// After this time, a retry fails. The order goes on.
const RETRY_TIME_MAX: Duration = Duration::from_secs(120);

type RpcResult<T> = Result<Response<T>, Status>;

/// Implements the gRPC service `Certificates`.
#[derive(Clone, Debug)]
pub struct CertificateService(pub StoreView);

impl CertificateService {
    fn on_manager<T>(&self, request: Request<T>) -> Result<T, Status> {
        self.0.require_manager(&request)?;
        Ok(request.into_inner())
    }

    fn settings(&self) -> pb::CertificateSettings {
        let issuers = self.0.read().certificates.issuers.clone();
        let mut acme = issuers.acme.unwrap_or_default();
        if acme.directory.is_empty() {
            acme.directory = default_directory();
        }
        let root = issuers.internal_root.and_then(|root| root.pem).unwrap_or_default();
        pb::CertificateSettings { acme: Some(acme), internal_root: root.chain }
    }

    fn is_due(&self, host: &str) -> bool {
        let state = self.0.read();
        let table = &state.certificates;
        let choice = AcmeChoice::of(&table.issuers);
        let next = table.hosts.get(host).and_then(|record| schedule::next_call(table, &choice, record));
        next.is_some_and(|(at, _)| at <= sys::now())
    }
}

#[tonic::async_trait]
impl Certificates for CertificateService {
    async fn get_certificate_settings(
        &self,
        request: Request<pb::GetCertificateSettingsRequest>,
    ) -> RpcResult<pb::CertificateSettings> {
        self.on_manager(request)?;
        Ok(Response::new(self.settings()))
    }

    async fn update_acme(&self, request: Request<pb::UpdateAcmeRequest>) -> RpcResult<pb::CertificateSettings> {
        let store = self.0.for_call(&request)?;
        let request = self.on_manager(request)?;
        let writing = write::<CertificateCallError>(&store, |table| {
            let mut issuers = table.issuers.clone();
            settings::update(&mut issuers, &request)?;
            Ok(CertificateUpdate { issuers: Some(issuers), ..Default::default() })
        });
        writing.await?;
        Ok(Response::new(self.settings()))
    }

    async fn retry_certificate(
        &self,
        request: Request<pb::RetryCertificateRequest>,
    ) -> RpcResult<pb::CertificateStatus> {
        let store = self.0.for_call(&request)?;
        let host = plain_host(&self.on_manager(request)?.host);
        let mut subscription = self.0.subscribe_to(Topics { cluster: true, ..Topics::NONE });
        let writing = write::<CertificateCallError>(&store, |table| {
            Ok(CertificateUpdate { hosts: vec![attempts::force(table, &host, sys::now())?], ..Default::default() })
        });
        writing.await?;
        let waiting = async {
            while self.is_due(&host) {
                subscription.changed().await;
            }
        };
        if timeout(RETRY_TIME_MAX, waiting).await.is_err() {
            let reason = "the order has not ended yet; follow it with `skep route ls`".to_owned();
            return Err(CertificateCallError::NotNow { host, reason }.into());
        }
        wait_for_edges(&self.0, &host).await;
        let status = self.0.read().certificate_status(&host, sys::now());
        Ok(Response::new(status))
    }
}
