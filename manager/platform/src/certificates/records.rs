//! Keeps one record for each host of a route, with the certificates that need no ACME server.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rcgen::KeyPair;
use skep_proto::model::route::{is_private_name, is_public_wildcard, wildcard_of};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, Object, ObjectKind};
use skep_proto::pb::{
    AcmeAttempts, CertificateSource, CertificateUpdate, CertificateWithKey, HostRecord, RouteTls, StoredCertificate,
};

use super::internal;
use super::settings::AcmeChoice;
use crate::releases::Trials;
use crate::site_certificate;
use skep_manager_state::store::State;
use skep_manager_state::store::certificates::CertificateTable;

/// Maximum number of records in one change. The others follow in the next round.
const BATCH_MAX: usize = 32;

/// A host without a route keeps its failures for this time, which is the longest period of a CA's limits.
const UNUSED_TIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// All previews together get so many new certificates from the CA in [`UNUSED_TIME`]. Further hosts get one of
/// the internal CA until there is room. Let's Encrypt permits 50 for a registered domain.
const PREVIEW_HOSTS_MAX: usize = 20;

/// A user's certificate counts as late for so long before its end, at most for a sixth of its life.
const NOTICE_MS: u64 = 21 * 24 * 3600 * 1000;

/// The source of a certificate that a route asks for.
enum Wish {
    Automatic,
    /// Like `Automatic`, within the limit for previews.
    Preview,
    Internal,
    Secret(Arc<Object>),
}

/// Returns the wish of each host with TLS.
fn wishes(state: &State, now: Moment) -> BTreeMap<String, Wish> {
    let secret = |name: &str| state.object_by_name(ObjectKind::Secret, name).cloned().map(Wish::Secret);
    let mut brought = BTreeMap::new();
    for (service, route) in state.routes_in_use().filter(|(_, route)| route.tls() == RouteTls::Secret) {
        brought.insert((stack_of(&service.spec.labels), route.host.clone()), route.tls_secret.as_str());
    }
    let mut wishes = BTreeMap::new();
    for (service, route) in state.routes_in_use() {
        let follower = stack_of(&service.spec.labels).and_then(|stack| Some(state.preview(stack)?.0));
        let is_preview = follower.is_some();
        for host in route.hosts() {
            // A new route below the stack's own wildcard must not change the certificate of its host.
            let inherited = || {
                let wildcard = wildcard_of(host)?;
                let parent = state.certificates.hosts.get(&wildcard).and_then(|record| record.secret.as_ref());
                let own = state.certificates.hosts.get(host).and_then(|record| record.acme.as_ref());
                let is_valid = |certificate: &StoredCertificate| now.0 < certificate.not_after;
                let name = brought.get(&(stack_of(&service.spec.labels), wildcard))?;
                secret(name).filter(|_| parent.is_none_or(is_valid) && !own.is_some_and(is_valid))
            };
            let wish = match route.tls() {
                // No branch chooses the certificate of the other previews.
                _ if follower.is_some_and(|it| it.spec().wildcard() == host) => Some(Wish::Automatic),
                RouteTls::Auto => inherited().or(Some(if is_preview { Wish::Preview } else { Wish::Automatic })),
                RouteTls::Internal => Some(Wish::Internal),
                RouteTls::Secret => secret(&route.tls_secret),
                RouteTls::Off => None,
            };
            let Some(wish) = wish else { continue };
            // If the routes of a host disagree, a named secret wins, and the internal CA loses.
            let known = wishes.entry(host.to_owned()).or_insert(Wish::Internal);
            if matches!(known, Wish::Internal) || route.tls() == RouteTls::Secret {
                *known = wish;
            }
        }
    }
    wishes
}

/// Returns the hosts that are directly below the wildcard of their follower.
fn hosts_below_own_wildcards(state: &State) -> BTreeSet<String> {
    let mut hosts = BTreeSet::new();
    for (service, route) in state.routes_in_use() {
        let follower = stack_of(&service.spec.labels).and_then(|stack| state.follower_of(stack));
        let is_own = |wildcard: String| follower.is_some_and(|it| it.spec().wildcard() == wildcard);
        let asking = route.hosts().filter(|_| route.tls() == RouteTls::Auto);
        hosts.extend(asking.filter(|host| wildcard_of(host).is_some_and(is_own)).map(str::to_owned));
    }
    hosts
}

/// A copy of the relevant state, so that no signature is computed under the store's lock.
pub(super) struct RecordPlanner {
    table: Arc<CertificateTable>,
    wishes: BTreeMap<String, Wish>,
    below_own_wildcards: BTreeSet<String>,
    choice: AcmeChoice,
    now: Moment,
    new_key: fn() -> Result<KeyPair, rcgen::Error>,
}

impl RecordPlanner {
    pub(super) fn new(state: &State, now: Moment, new_key: fn() -> Result<KeyPair, rcgen::Error>) -> Self {
        let mut wishes = wishes(state, now);
        let below_own_wildcards = hosts_below_own_wildcards(state);
        // The wildcard of a follower needs no route of its own.
        for wildcard in below_own_wildcards.iter().filter_map(|host| wildcard_of(host)) {
            wishes.entry(wildcard).or_insert(Wish::Automatic);
        }
        let table = Arc::clone(&state.certificates);
        Self { choice: AcmeChoice::of(&table.issuers), table, wishes, below_own_wildcards, now, new_key }
    }

    /// Returns the next change. It is empty if the records fit the routes.
    pub(super) fn plan(self, default_directory: &str) -> Result<CertificateUpdate, rcgen::Error> {
        let mut update = CertificateUpdate::default();
        let root = self.table.issuers.internal_root.as_ref().and_then(|root| root.pem.as_ref());
        let Some(root) = root.filter(|_| !self.choice.settings.directory.is_empty()) else {
            return if self.wishes.is_empty() { Ok(update) } else { self.complete_issuers(default_directory) };
        };
        let mut previews = self.table.hosts.values().filter(|record| self.counts_as_preview(record)).count();
        for (host, wish) in &self.wishes {
            let mut record = match self.table.hosts.get(host) {
                Some(record) => Cow::Borrowed(&**record),
                None => Cow::Owned(HostRecord { host: host.clone(), ..Default::default() }),
            };
            self.follow_wildcard(&mut record, wish);
            let is_new = matches!(wish, Wish::Preview) && self.uses_acme(&record) && !self.admits_preview(&record);
            if is_new && !record.shares_wildcard && previews < PREVIEW_HOSTS_MAX {
                record.to_mut().preview_since = self.now.0;
                previews += 1;
            }
            self.follow_route(&mut record, wish, root)?;
            self.follow_settings(&mut record);
            if let Cow::Owned(changed) = record {
                update.hosts.push(changed);
            }
            if update.hosts.len() == BATCH_MAX {
                return Ok(update);
            }
        }
        for record in self.table.hosts.values().filter(|record| !self.wishes.contains_key(&record.host)) {
            if update.hosts.len() + update.removed.len() < BATCH_MAX {
                self.retire(record, &mut update);
            }
        }
        Ok(update)
    }

    fn complete_issuers(&self, default_directory: &str) -> Result<CertificateUpdate, rcgen::Error> {
        let mut issuers = self.table.issuers.clone();
        if issuers.internal_root.is_none() {
            issuers.internal_root = Some(internal::root(&(self.new_key)()?)?);
        }
        if self.choice.settings.directory.is_empty() {
            default_directory.clone_into(&mut issuers.acme.get_or_insert_default().directory);
        }
        Ok(CertificateUpdate { issuers: Some(issuers), ..Default::default() })
    }

    fn is_valid(&self, certificate: Option<&StoredCertificate>) -> bool {
        certificate.is_some_and(|certificate| self.now.0 < certificate.not_after)
    }

    fn uses_acme(&self, record: &HostRecord) -> bool {
        if self.choice.is_off() {
            return self.is_valid(record.acme.as_ref());
        }
        if record.host.starts_with('*') {
            return is_public_wildcard(&record.host);
        }
        let is_provable = record.host.rsplit('.').next() != Some("localhost");
        // A CA with a root of its own is private, and exists to sign private names.
        is_provable && !(is_private_name(&record.host) && self.choice.settings.root.is_empty())
    }

    /// Returns whether a host of a preview has got a new certificate lately, or may still get one.
    fn counts_as_preview(&self, record: &HostRecord) -> bool {
        let is_ordering =
            record.source() == CertificateSource::Acme && record.acme.is_none() && !record.shares_wildcard;
        record.preview_since != 0 && (is_ordering || self.now.since(Moment(record.preview_since)) < UNUSED_TIME)
    }

    /// Renewals do not count for the limits of a CA.
    fn admits_preview(&self, record: &HostRecord) -> bool {
        self.is_valid(record.acme.as_ref()) || self.counts_as_preview(record)
    }

    /// Decides whether a host shares the certificate of its wildcard. Any host shares a good one. Only a new
    /// preview waits for the first one of its follower, so that a missing delegation harms no other site.
    fn follow_wildcard(&self, record: &mut Cow<'_, HostRecord>, wish: &Wish) {
        let is_automatic = |wish: &Wish| matches!(wish, Wish::Automatic | Wish::Preview);
        let wildcard = wildcard_of(&record.host).filter(|name| *name != record.host && is_automatic(wish));
        let wildcard =
            wildcard.filter(|name| is_public_wildcard(name) && self.wishes.get(name).is_some_and(is_automatic));
        let shares = wildcard.is_some_and(|name| {
            let stored = self.table.hosts.get(&name);
            let certificate = stored.and_then(|it| it.acme.as_ref());
            // If the renewal keeps failing, the last twelfth of the life is left for a host's own order.
            let is_good = certificate
                .is_some_and(|it| self.now.0 < it.not_after - it.not_after.saturating_sub(it.not_before) / 12);
            let waits = matches!(wish, Wish::Preview) && self.below_own_wildcards.contains(&record.host);
            is_good || (waits && certificate.is_none() && !self.is_valid(record.acme.as_ref()) && !self.choice.is_off())
        });
        if shares != record.shares_wildcard {
            let record = record.to_mut();
            record.shares_wildcard = shares;
            record.order = None;
            record.acme.take_if(|own| own.not_after <= self.now.0);
        }
    }

    fn follow_route(
        &self,
        record: &mut Cow<'_, HostRecord>,
        wish: &Wish,
        root: &CertificateWithKey,
    ) -> Result<(), rcgen::Error> {
        let source = match wish {
            Wish::Secret(_) => CertificateSource::Secret,
            _ if record.shares_wildcard => CertificateSource::Acme,
            Wish::Automatic if self.uses_acme(record) => CertificateSource::Acme,
            Wish::Preview if self.uses_acme(record) && self.admits_preview(record) => CertificateSource::Acme,
            Wish::Automatic | Wish::Preview | Wish::Internal => CertificateSource::Internal,
        };
        if record.source() != source {
            record.to_mut().set_source(source);
            if !self.is_valid(record.acme.as_ref()) {
                record.to_mut().acme = None;
            }
        }
        // Every host has this one, because a CDN may pass a challenge on only over TLS.
        if !record.internal.as_ref().is_some_and(|it| (it.not_before..it.renew_at).contains(&self.now.0)) {
            let signed = internal::sign(root, &record.host, &(self.new_key)()?, self.now)?;
            record.to_mut().internal = Some(signed);
        }
        let ordering = self.table.wildcard_above(&record.host).filter(|_| record.shares_wildcard).unwrap_or(record);
        let awaits_acme = source == CertificateSource::Acme && ordering.acme.is_none();
        match wish {
            Wish::Secret(secret) => self.follow_secret(record, secret),
            _ if awaits_acme || record.secret_version.is_empty() => {}
            _ => forget_secret(record.to_mut()),
        }
        Ok(())
    }

    fn follow_secret(&self, record: &mut Cow<'_, HostRecord>, secret: &Object) {
        let version = format!("{} {}", secret.id, secret.versions.newest());
        if record.secret_version == version {
            return;
        }
        let record = record.to_mut();
        record.secret_version = version;
        match site_certificate::read(secret.spec.content.data(), &record.host, self.now) {
            Ok(read) => {
                let renew_at = read.not_after - NOTICE_MS.min(read.not_after.saturating_sub(read.not_before) / 6);
                record.secret = Some(StoredCertificate { renew_at, origin: secret.spec.name.clone(), ..read });
                record.secret_error.clear();
            }
            Err(error) => record.secret_error = format!("the secret {} is not usable: {error}", secret.spec.name),
        }
    }

    /// Forgets the order and the failures of other settings, but not the limits of the same CA.
    fn follow_settings(&self, record: &mut Cow<'_, HostRecord>) {
        if record.order.as_ref().is_some_and(|order| order.origin != self.choice.origin) {
            record.to_mut().order = None;
        }
        if let Some(old) = record.attempts.as_ref().filter(|old| old.origin != self.choice.fingerprint) {
            let origin = self.choice.fingerprint.clone();
            let kept = if old.blocked_until > self.now.0 {
                AcmeAttempts { origin, next_try_at: 0, ..old.clone() }
            } else {
                AcmeAttempts { origin, refused_at: old.refused_at.clone(), ..Default::default() }
            };
            record.to_mut().attempts = self.choice.has_directory_of(&old.origin).then_some(kept);
        }
    }

    /// Keeps what the CA would not give again, because the route may return.
    fn retire(&self, record: &HostRecord, update: &mut CertificateUpdate) {
        if record.source() != CertificateSource::Unspecified {
            let mut unused =
                HostRecord { unused_since: self.now.0, internal: None, shares_wildcard: false, ..record.clone() };
            unused.set_source(CertificateSource::Unspecified);
            forget_secret(&mut unused);
            update.hosts.push(unused);
        } else if !self.is_valid(record.acme.as_ref()) && self.now.since(Moment(record.unused_since)) > UNUSED_TIME {
            update.removed.push(record.host.clone());
        }
    }
}

fn forget_secret(record: &mut HostRecord) {
    record.secret = None;
    record.secret_version.clear();
    record.secret_error.clear();
}
