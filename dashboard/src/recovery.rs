//! Shows what the recovery of a lost node will restore, and starts it.

use maud::{Html, html};
use skep_proto::pb;
use skep_proto::pb::backups_client::BackupsClient;
use tonic::Status;

use crate::client::UserClient;
use crate::html::prose;
use crate::view::ClusterView;

pub(crate) async fn call(client: &UserClient, node: &str, dry_run: bool) -> Result<pb::NodeRecovery, Status> {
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

/// Names each volume with the age of its snapshot, and the services that will keep waiting.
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
