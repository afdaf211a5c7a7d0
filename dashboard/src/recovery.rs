//! Shows what the recovery of a lost node will restore, and starts it. Warns if an activation starts it.

use maud::{Html, html};
use skep_proto::pb;
use skep_proto::pb::backups_client::BackupsClient;
use tonic::Status;

use crate::client::UserClient;
use crate::html::prose;
use crate::summary::NodeSummary;
use crate::view::ClusterView;

async fn call(client: &UserClient, node: &str, dry_run: bool) -> Result<pb::NodeRecovery, Status> {
    let request = pb::RecoverNodeRequest { node: node.to_owned(), dry_run };
    let plan = BackupsClient::new(client.channel()).recover_node(request).await?.into_inner();
    if plan.jobs.is_empty() && plan.services.is_empty() {
        let reasons = plan.gaps.iter().map(|gap| format!(": {gap}"));
        return Err(Status::failed_precondition(format!(
            "no volume of this node can return{}",
            String::from_iter(reasons)
        )));
    }
    Ok(plan)
}

/// Begins the recovery. Returns the sentences for the user.
pub(crate) async fn begin(client: &UserClient, node: &str) -> Result<Vec<String>, Status> {
    let mut sentences = call(client, node, false).await?.gaps;
    sentences.insert(0, "the recovery has begun, and this page will show its result and the lost writes".to_owned());
    Ok(sentences)
}

/// Names the recoveries that only the pause of a node holds back, with the writes that they lose.
pub(crate) fn activation_warning(node: &NodeSummary, notes: &[pb::RecoveryNote]) -> Html {
    let is_down = node.status.state() == pb::NodeState::Down;
    html! {
        @for note in notes.iter().filter(|it| is_down && it.is_paused && it.node_name == node.name()) {
            @let subject = if note.stack.is_empty() { note.services.join(", ") } else { note.stack.clone() };
            .banner.warning { p {
                "The node is still down, so this starts the recovery of " strong { (subject) } ", which loses "
                (note.loss) ". To keep them, start the node first."
            } }
        }
    }
}

/// Names each volume with the age of its standby or snapshot, and the services that will keep waiting.
pub(crate) async fn effects(view: &ClusterView<'_>, node: &str) -> Result<Html, Status> {
    let plan = call(&view.client, node, true).await?;
    Ok(html! {
        @for job in &plan.jobs {
            p { "On node " strong { (job.node_name) } @if !job.services.is_empty() { ", for " (job.services.join(", ")) } ":" }
            ul { @for notice in &job.notices { li { (prose(notice)) } } }
        }
        @for notice in &plan.notices { (prose(notice)) }
        @for gap in &plan.gaps { .banner.warning { (prose(gap)) } }
    })
}

#[cfg(test)]
mod tests {
    use pb::NodeState::{Down, Ready};

    use super::*;

    #[test]
    fn activation_warns_only_if_it_starts_a_recovery() {
        let warning = "starts the recovery of <strong>shop</strong>, which loses the writes to &lt;db&gt;.";
        for (state, name, is_paused, warns) in [
            (Down, "n2", true, true),
            (Down, "n2", false, false),
            (Down, "n3", true, false),
            (Ready, "n2", true, false),
        ] {
            let mut node = NodeSummary::default();
            node.description.hostname = name.into();
            node.status.set_state(state);
            let (stack, node_name, loss) = ("shop".into(), "n2".into(), "the writes to <db>".into());
            let note = pb::RecoveryNote { stack, node_name, is_paused, loss, ..Default::default() };
            let shown = activation_warning(&node, &[note]).into_string();
            assert_eq!((shown.contains(warning), shown.is_empty()), (warns, !warns), "{shown}");
        }
    }
}
