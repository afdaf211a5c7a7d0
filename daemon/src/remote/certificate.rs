//! Chooses the certificate for each handshake, and replaces it when its sources change.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use skep_common::tls::provider;
use skep_docker::NodeInfo;
use skep_manager::ca::api_certificate;
use skep_manager::ca::certificate::Root;
use skep_proto::model::{Cluster, Moment};

use super::options::{ApiOptions, certificate_name};
use super::proof;
use crate::gate::Gate;

/// Minimum time between two looks at the operator's files or the machine's addresses.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The source of the API's certificate.
#[derive(Debug)]
pub(super) struct ApiCertificate {
    pub options: ApiOptions,
    pub hostname: String,
    pub gate: Gate,
    pub node: Arc<dyn NodeInfo>,
    pub current: Mutex<CurrentCertificate>,
}

/// The certificate in use, and the input from which it was made.
#[derive(Debug, Default)]
pub(super) struct CurrentCertificate {
    /// From the swarm's CA.
    key: Option<Arc<CertifiedKey>>,
    /// From the operator's files.
    own_key: Option<Arc<CertifiedKey>>,
    checked_at: Option<Instant>,
    /// The trusted root and the signing root. They differ during a rotation.
    roots: [String; 2],
    names: Vec<String>,
    /// The first half of the certificate's life.
    fresh: std::ops::Range<Moment>,
}

impl CurrentCertificate {
    /// Reads the operator's files, if there are any.
    pub(super) fn first(options: &ApiOptions) -> anyhow::Result<Self> {
        Ok(Self { own_key: read_files(options).transpose()?, ..Self::default() })
    }
}

fn read_files(options: &ApiOptions) -> Option<anyhow::Result<Arc<CertifiedKey>>> {
    let (chain, key) = options.api_cert.as_ref().zip(options.api_key.as_ref())?;
    let read = |path: &Path| fs::read(path).with_context(|| format!("read {}", path.display()));
    let action = || format!("use the certificate {} with the key {}", chain.display(), key.display());
    Some(read(chain).and_then(|chain| certified(&chain, &read(key)?).with_context(action)))
}

fn certified(chain: &[u8], key: &[u8]) -> anyhow::Result<Arc<CertifiedKey>> {
    let (chain, key) = (plain_lines(chain), plain_lines(key));
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>().ok();
    let chain = chain.filter(|chain| !chain.is_empty()).context("the file has no certificate in PEM")?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).ok().context("the file has no unencrypted key in PEM")?;
    CertifiedKey::from_der(chain, key, &provider()).map(Arc::new).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            anyhow!("the key does not fit; its certificate must be the first in the file")
        }
        rustls::Error::General(_) => anyhow!("the key must be {}", skep_common::tls::KEY_KINDS),
        other => other.into(),
    })
}

/// Removes the byte order marks and the indentation that editors and YAML files add.
fn plain_lines(pem: &[u8]) -> String {
    skep_common::text::decode(pem).lossy.replace('\u{feff}', "").lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

impl ApiCertificate {
    fn names(&self) -> anyhow::Result<Vec<String>> {
        let found = crate::address::candidates()?.into_iter().filter(|it| !it.is_for_containers);
        let addresses = found.map(|it| it.address).chain(self.options.api_addr.map(|address| address.ip()));
        let is_usable =
            |ip: &IpAddr| !ip.is_unspecified() && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let mut names: BTreeSet<String> = addresses.filter(is_usable).map(|ip| ip.to_string()).collect();
        names.extend(
            ["localhost", &self.hostname, &self.node.swarm().node_address].into_iter().flat_map(certificate_name),
        );
        names.extend(self.options.api_name.iter().cloned());
        Ok(names.into_iter().collect())
    }

    fn refresh(&self, current: &mut CurrentCertificate, cluster: &Cluster) -> anyhow::Result<()> {
        let (root, now) = (Root::of(cluster), skep_manager::sys::now());
        let roots = [cluster.root_certificate.as_str(), root.certificate];
        if current.roots != roots {
            (current.roots, current.fresh) = (roots.map(str::to_owned), now..now);
        } else if current.checked_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) {
            return Ok(());
        }
        current.checked_at = Some(Instant::now());
        let names = self.names()?;
        if names != current.names || !current.fresh.contains(&now) {
            let (chain, key) = api_certificate::issue(cluster, &names, now)?;
            current.key = Some(certified(chain.as_bytes(), key.as_bytes())?);
            (current.names, current.fresh) = (names, now..now + root.life / 2);
        }
        current.own_key = read_files(&self.options).transpose()?;
        Ok(())
    }
}

impl ResolvesServerCert for ApiCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (cluster, mut current) = (self.gate.cluster()?, self.current.lock());
        if let Err(error) = self.refresh(&mut current, &cluster) {
            tracing::warn!(error = %format!("{error:#}"), "the API keeps its previous certificate");
        }
        // Before a login, `skep` can recognize only the swarm's CA.
        let is_skep = hello.alpn().is_some_and(|mut all| all.any(|protocol| protocol == proof::ALPN));
        current.own_key.clone().filter(|_| !is_skep).or_else(|| current.key.clone())
    }
}
