//! Says when a backup of the state is outdated, and prepares a restored state before a manager runs it.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use prost::Message;
use skep_proto::model::follow::TOKEN_PREFIX;
use skep_proto::model::{ApiToken, Cluster, Moment, Node, NodeState, Service};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupTargetMode};

use super::{Change, ChangedObjects, Refusal, State, Transaction};

impl State {
    /// Returns a hash of all that a restore needs. Tasks and the results of backups do not change it.
    #[must_use]
    pub fn backup_fingerprint(&self) -> u64 {
        let hash = &mut DefaultHasher::new();
        self.cluster().map(|it| it.meta.version).hash(hash);
        self.services().for_each(|it| (it.id.bits(), it.spec_version, it.removing).hash(hash));
        self.objects.iter().for_each(|it| (it.id.bits(), it.meta.version).hash(hash));
        self.api_tokens().filter(|it| it.rule_name().is_none()).for_each(|it| it.id.bits().hash(hash));
        self.nodes()
            .for_each(|it| (it.id.bits(), &it.spec.labels, it.manager.as_ref().map(|it| &it.address)).hash(hash));
        self.nodes().for_each(|it| it.description.data.marks.owners.hash(hash));
        self.claims
            .iter()
            .for_each(|it| (&it.source, &it.service, it.node.bits(), it.mark.id, it.is_filled()).hash(hash));
        self.backup_targets().for_each(|it| (&it.writer, it.secrets.as_ref().map(Message::encode_to_vec)).hash(hash));
        for record in self.volume_backups() {
            (&record.name, record.data_id).hash(hash);
            record.repositories.iter().for_each(|it| it.holder.hash(hash));
        }
        self.certificates.issuers.encode_to_vec().hash(hash);
        self.certificates.hosts.values().for_each(|it| it.encode_to_vec().hash(hash));
        self.notify().url.hash(hash);
        self.pauses().for_each(|it| it.encode_to_vec().hash(hash));
        for follower in self.followers() {
            (follower.spec().encode_to_vec(), follower.secrets.as_ref().map(Message::encode_to_vec)).hash(hash);
            follower.live_stacks().for_each(|it| (&it.stack, &it.commit, it.state).hash(hash));
        }
        hash.finish()
    }

    /// Ends the logins of a restored state, because an admin may have ended some since the backup.
    pub fn end_logins(&mut self) {
        self.api_tokens.retain(|_, token| token.rule_name().is_none());
    }

    /// Removes the tokens and rules that a later state of the same swarm lacks, and returns their names.
    pub fn end_tokens_missing_in(&mut self, later: &Self) -> Vec<String> {
        // A follower that returns needs its token.
        let is_removed =
            |token: &ApiToken| later.api_token(token.id).is_none() && !token.name.starts_with(TOKEN_PREFIX);
        let removed = self.api_tokens().filter(|token| is_removed(token) && token.rule_name().is_none());
        let names = removed.map(|token| token.name.clone()).collect();
        self.api_tokens.retain(|_, token| !is_removed(token));
        self.login_rules.retain(|id, _| later.api_token(*id).is_some());
        names
    }

    /// Replaces the join tokens of a restored state, because an admin may have rotated them since the backup.
    pub fn replace_join_tokens(&mut self, renew: impl Fn(&str) -> String) {
        let Some(mut cluster) = self.cluster().map(|it| Cluster::clone(it)) else { return };
        (cluster.worker_token, cluster.manager_token) = (renew(&cluster.worker_token), renew(&cluster.manager_token));
        cluster.grants.clear();
        self.set_cluster(Some(Arc::new(cluster)));
    }

    /// Adds a backup target to a restored state, or replaces it.
    pub fn set_backup_target(&mut self, target: pb::BackupTarget) {
        self.backups.set(pb::BackupRecord { record: Some(Record::Target(target)), is_removed: false });
    }

    /// Keeps a restored swarm from writing to its backup targets. A trial stays a trial.
    pub fn restrict_backup_targets(&mut self, mode: BackupTargetMode) {
        for target in self.backup_targets().cloned().collect::<Vec<_>>() {
            self.set_backup_target(pb::BackupTarget { mode: target.mode().max(mode).into(), ..target });
        }
    }

    /// Returns the addresses that tasks may reach, if this swarm is a trial restore.
    #[must_use]
    pub fn trial_reach(&self) -> Option<&[String]> {
        self.backup_targets().find(|it| it.mode() == BackupTargetMode::Trial).map(|it| it.trial_reach.as_slice())
    }

    /// Lets the tasks of a trial reach these addresses.
    pub fn set_trial_reach(&mut self, reach: &[String]) {
        for target in self.backup_targets().cloned().collect::<Vec<_>>() {
            self.set_backup_target(pb::BackupTarget { trial_reach: reach.to_vec(), ..target });
        }
    }

    /// Makes this the state of another swarm, with the id and the keys of `fresh`. Neither swarm accepts
    /// the nodes or the epochs of the other. Removes the services that would write to the files of the
    /// original, as `writes_shared` says, or use the network of their node. Returns their names.
    ///
    /// # Errors
    /// If the state refuses one of these changes.
    pub fn separate(
        &mut self,
        fresh: Cluster,
        writes_shared: impl Fn(&Self, &Service) -> bool,
        now: Moment,
    ) -> Result<Vec<String>, Refusal> {
        let old = self.cluster().ok_or(Refusal::Cluster("it does not exist yet"))?;
        let Cluster { meta, lock, epoch, feature_level, edge, .. } = Cluster::clone(old);
        self.set_cluster(Some(Arc::new(Cluster { meta, lock, epoch, feature_level, edge, ..fresh })));
        for mut node in self.nodes().map(|node| Node::clone(node)).collect::<Vec<_>>() {
            node.manager = None;
            node.status.state = NodeState::Down;
            node.status.since = now;
            node.status.message = "it belongs to the original of this trial".to_owned();
            node.status.down_cause = skep_proto::model::DownCause::Unspecified;
            // Without any text, the node would count as one that has never connected.
            node.status.address = "unknown".to_owned();
            node.description.data_path_address = None;
            node.description.ipv6_addresses.clear();
            self.set_node(node.id, Some(Arc::new(node)));
        }
        self.restrict_backup_targets(BackupTargetMode::Trial);
        self.switch_acme_off();
        self.switch_notify_off();
        self.pause_followers();
        let is_on_host = |it: &Service| it.spec.task.networks.iter().any(|attached| attached.network == "host");
        let writers = self.services().filter(|it| !it.removing && (writes_shared(self, it) || is_on_host(it)));
        let remove = |it: &Service| Change::RemoveService { service: it.id, if_version: it.meta.version };
        let (names, changes): (Vec<_>, Vec<_>) = writers.map(|it| (it.spec.name.to_string(), remove(it))).unzip();
        for result in self.apply(self.index + 1, vec![Transaction { changes, at: now }], &mut ChangedObjects::default())
        {
            result?;
        }
        Ok(names)
    }
}
