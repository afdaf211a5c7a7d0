//! Asks nodes for the volumes of the image that a service is about to get.
//!
//! The nodes with the service's files come first, because they will run the image. Only they know their own
//! logins, and what a name without a digest means there.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;
use skep_image_reference::ImageReference;
use skep_proto::model::image::digest_in;
use skep_proto::model::mount::clean_path;
use skep_proto::model::{Node, NodeId, ServiceId, ServiceSpec};
use skep_proto::pb;
use skep_proto::pb::image_order::Order;
use tokio::time::timeout;

use super::ImageService;
use crate::images::records;
use crate::store::State;
use crate::sys;

/// After this time, a node counts as unable to read the image.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);

impl ImageService {
    /// Returns the volumes of a spec's image, or `None` if no files depend on them. `own` is this manager.
    /// Also returns `None` if the client has read the image, and it is the same on all nodes.
    pub(crate) async fn needed_volumes(
        &self,
        spec: &ServiceSpec,
        login: Option<pb::RegistryLogin>,
        own: NodeId,
        is_read: bool,
    ) -> Option<pb::VolumePaths> {
        if is_read && is_pinned(spec) {
            return None;
        }
        let homes = self.store.read().nodes_that_need_volumes(ServiceId::new(sys::random_id()), spec);
        homes.first()?;
        let (question, holders) = question_about(&self.store.read(), spec, login);
        let mut answers = self.ask(homes.iter().copied(), &question).await;
        let has_none = answers.iter().all(Result::is_err);
        // No other node can say what a name means on a node that will run it.
        let must_answer = |id: &NodeId| {
            let is_due = |it: &Node| it.description.data.marks.hands_over && (has_none || it.accepts_tasks());
            !is_pinned(spec) && self.store.read().node(*id).is_some_and(|it| is_due(it))
        };
        let error = homes.iter().zip(&answers).filter(|(id, _)| must_answer(id)).find_map(|(_, it)| it.clone().err());
        if let Some(error) = error {
            return Some(pb::VolumePaths { paths: Vec::new(), error });
        }
        if has_none {
            answers.extend(self.ask(holders.into_iter().filter(|it| *it != own).chain([own]), &question).await);
        }
        common_paths(answers)
    }

    /// Returns the volumes of the image with which a node runs a spec. Other nodes can answer for a pinned image.
    pub(crate) async fn volumes_on(self, spec: ServiceSpec, node: NodeId, own: NodeId) -> Option<Vec<String>> {
        let (question, holders) = question_about(&self.store.read(), &spec, None);
        // Without a service, no node takes the question for a review.
        let question = pb::ImageQuestion { service: String::new(), ..question };
        let mut nodes = vec![node];
        if is_pinned(&spec) {
            nodes.extend(holders.into_iter().chain([own]));
        }
        for node in nodes {
            if let Ok(answer) = self.order(node, Order::Describe(question.clone())).await {
                return Some(answer.volumes.iter().map(|path| clean_path(path)).collect());
            }
        }
        None
    }

    /// Returns the paths that each node has found, or the reason for users.
    async fn ask(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        question: &pb::ImageQuestion,
    ) -> Vec<Result<Vec<String>, String>> {
        let ask = |node| async move {
            let has_contact = self.store.read().node(node).is_some_and(|it| it.has_contact());
            if has_contact {
                self.until_listening(node).await;
            }
            let answer = timeout(ANSWER_TIME_MAX, self.order(node, Order::Describe(question.clone()))).await;
            let answer = answer.unwrap_or_else(|_| Err("it or the registry does not answer".to_owned()));
            let host = records::hostname(&self.store.read(), node);
            answer.map(|it| it.volumes).map_err(|reason| format!("node {host}: {reason}"))
        };
        join_all(nodes.into_iter().map(ask)).await
    }
}

/// Returns the paths that all successful answers have. Without such an answer, it returns the first error.
fn common_paths(answers: Vec<Result<Vec<String>, String>>) -> Option<pb::VolumePaths> {
    let lists = answers.iter().flatten().map(|paths| paths.iter().map(|path| clean_path(path)).collect());
    Some(match lists.reduce(|all: BTreeSet<String>, next| &all & &next) {
        Some(paths) => pb::VolumePaths { paths: Vec::from_iter(paths), error: String::new() },
        None => pb::VolumePaths { paths: Vec::new(), error: answers.into_iter().find_map(Result::err)? },
    })
}

fn is_pinned(spec: &ServiceSpec) -> bool {
    !spec.task.container.image_digest.is_empty() || spec.task.container.image.contains('@')
}

/// Returns the question, and the nodes that store the image for the cluster.
fn question_about(
    state: &State,
    spec: &ServiceSpec,
    login: Option<pb::RegistryLogin>,
) -> (pb::ImageQuestion, Vec<NodeId>) {
    let container = &spec.task.container;
    let named = pb::ImageQuestion {
        image: container.image.clone(),
        image_digest: container.image_digest.clone(),
        service: spec.name.to_string(),
        ..Default::default()
    };
    let digest = digest_in(&container.image_digest).or_else(|| digest_in(&container.image));
    let mut stored = records::used_by(state, container).into_iter();
    if let Some(image) = stored.find(|it| it.pins().any(|pin| Some(pin) == digest)) {
        return (
            pb::ImageQuestion { manifest: image.digest().to_owned(), ..named },
            records::live_holders(state, image),
        );
    }
    let kept_login = || {
        let name = ImageReference::parse(&container.image).ok()?;
        state.service_by_name(spec.name.as_str())?.logins.get(name.registry()).map(Into::into)
    };
    let login = login.filter(|it| *it != pb::RegistryLogin::default()).or_else(kept_login);
    (pb::ImageQuestion { login: login.unwrap_or_default().encode_to_vec(), ..named }, Vec::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_counts_if_each_node_that_reads_the_image_finds_it() {
        let table = [
            ([Ok("/data /logs"), Ok("/logs")], "/logs", ""),
            ([Ok("/data"), Ok("/data/")], "/data", ""),
            ([Err("down"), Ok("/data")], "/data", ""),
            ([Err("down"), Err("no login")], "", "down"),
        ];
        for (row, paths, error) in table {
            let answers =
                row.map(|it| it.map(|all| all.split(' ').map(str::to_owned).collect()).map_err(str::to_owned));
            let found = common_paths(answers.into()).unwrap();
            assert_eq!((&*found.paths.join(" "), &*found.error), (paths, error), "{row:?}");
        }
    }
}
