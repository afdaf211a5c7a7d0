//! The changes that a user can make. Each one has a form that asks first and shows the command.

use std::time::Duration;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::{Extension, Form};
use maud::{Html, html};
use serde::Deserialize;
use skep_proto::model::Moment;
use skep_proto::pb::followers_client::FollowersClient;
use skep_proto::pb::{self, ApiRole, Availability, DataChoice, FollowerAction, SpecOutcome, UpdateAction};
use tonic::Status;

use crate::client::{UserClient, explain, http_status, is_outage, reference, within};
use crate::html::{encode, is_empty, now_ms, quote, sentence, url};
use crate::layout::WebPage;
use crate::server::Visitor;
use crate::summary::{ServiceSummary, word};
use crate::view::ClusterView;
use crate::{diff, drain, recovery, rollback};

/// After this time, the user reads that the result of a change is unknown.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum PageAction {
    Scale,
    Restart,
    Pause,
    Resume,
    Abort,
    Rollback,
    Run,
    RollbackStack,
    Drain,
    PauseNode,
    Activate,
    Recover,
    UseCopy,
    StartEmpty,
    PauseFollower,
    ResumeFollower,
    CancelRelease,
    SetVariable,
    UnsetVariable,
}

#[derive(Deserialize)]
pub(crate) struct ActionForm {
    replicas: Option<String>,
    #[serde(default)]
    to: u64,
    #[serde(default)]
    node: String,
    #[serde(default)]
    slot: u32,
    #[serde(default)]
    move_volumes: bool,
    #[serde(default)]
    ends_job: bool,
    #[serde(default)]
    key: String,
    #[serde(default)]
    value: String,
}

impl PageAction {
    /// Returns the label, the command, and the effect.
    fn texts(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Scale => ("Scale", "service scale", "Surplus tasks stop. With 0 replicas, the service stops."),
            Self::Restart => ("Restart", "service restart", "A rolling update replaces all tasks."),
            Self::Pause => ("Pause", "service update --pause", "The update replaces no further task."),
            Self::Resume => ("Resume", "service update --resume", "The update continues to replace tasks."),
            Self::Abort => {
                ("Roll back", "service update --abort", "The service returns to the last version that worked.")
            }
            Self::Rollback => ("Roll back", "service rollback", "The service changes as follows:"),
            Self::Run => ("Run", "service run", "A new run of the job starts now."),
            Self::RollbackStack => ("Roll back", "stack rollback", "All later changes of its services are undone."),
            Self::Drain => {
                ("Drain", "node update --availability drain", "The node runs no tasks until you activate it.")
            }
            Self::PauseNode => {
                ("Pause", "node update --availability pause", "The node keeps its tasks, and takes no new ones.")
            }
            Self::Activate => ("Activate", "node update --availability active", "The node takes tasks again."),
            Self::Recover => (
                "Recover",
                "node recover",
                "Its volumes return on other nodes, without the writes since the copies below.",
            ),
            Self::UseCopy => (
                "Use a copy",
                "service use-copy",
                "The waiting tasks start on the files that the node has, and stay with them. This copy may lack the newest data. Nothing is deleted.",
            ),
            Self::StartEmpty => (
                "Start empty",
                "service start-empty",
                "The waiting tasks start without their data, and do not return to it. Nothing is deleted.",
            ),
            Self::PauseFollower => ("Pause", "stack follow --pause", "No commit is deployed until you resume."),
            Self::ResumeFollower => ("Resume", "stack follow --resume", "A commit that waits is deployed now."),
            Self::CancelRelease => {
                ("End deploy", "stack follow --cancel", "A release is rolled back, and a build ends.")
            }
            Self::SetVariable => ("Set variable", "stack env set", "It is released with the commit that runs."),
            Self::UnsetVariable => {
                ("Unset variable", "stack env unset", "The commit that runs is released without it.")
            }
        }
    }

    fn is_for_variable(self) -> bool {
        matches!(self, Self::SetVariable | Self::UnsetVariable)
    }

    fn is_for_follower(self) -> bool {
        self.is_for_variable() || matches!(self, Self::PauseFollower | Self::ResumeFollower | Self::CancelRelease)
    }

    fn is_for_node(self) -> bool {
        matches!(self, Self::Drain | Self::PauseNode | Self::Activate | Self::Recover)
    }

    fn is_for_data(self) -> bool {
        matches!(self, Self::UseCopy | Self::StartEmpty)
    }

    fn is_harmful(self) -> bool {
        use PageAction::*;
        !matches!(
            self,
            Scale | Pause | Resume | Run | PauseNode | Activate | PauseFollower | ResumeFollower | SetVariable
        )
    }

    fn role(self) -> ApiRole {
        match self {
            _ if self.is_for_node() => ApiRole::Admin,
            _ if self.is_for_data() || self.is_for_variable() => ApiRole::Deployer,
            _ => ApiRole::Operator,
        }
    }

    pub(crate) fn button(self, view: &ClusterView<'_>, name: &str) -> Html {
        self.button_to(view, name, 0)
    }

    /// Shows a button, unless the managers would refuse the user. `to` is the target of a rollback.
    pub(crate) fn button_to(self, view: &ClusterView<'_>, name: &str, to: u64) -> Html {
        html! {
            @if view.role() >= self.role() && view.outage.get().is_none() {
                a.button data-action href={ (self.url(name)) @if to > 0 { "?to=" (to) } } { (self.texts().0) }
            }
        }
    }

    fn url(self, name: &str) -> String {
        format!("/ui/actions/{}/{}", word(self), encode(name))
    }
}

pub(crate) async fn form(view: &ClusterView<'_>, action: &str, name: &str) -> Result<WebPage, Status> {
    let action: PageAction =
        serde_json::from_value(action.into()).map_err(|_| Status::not_found("there is no such action"))?;
    if view.role() < action.role() && view.outage.get().is_none() {
        let role = word(action.role());
        return Err(Status::permission_denied(format!("this action needs the role {role}; log in with such a token")));
    }
    let ((label, command, effect), to) = (action.texts(), view.query.to);
    let (section, shown, replicas) = match action {
        PageAction::RollbackStack => ("stacks", name.to_owned(), None),
        _ if action.is_for_follower() => ("stacks", name.to_owned(), None),
        _ if action.is_for_node() => ("nodes", view.node(name).await?.name().to_owned(), None),
        _ => {
            let service = view.service(name).await?;
            ("services", service.spec.name, (action == PageAction::Scale).then_some(service.desired))
        }
    };
    let history = if action == PageAction::Rollback { view.history(name).await? } else { Vec::new() };
    let details = match action {
        PageAction::Drain => drain::effects(view, name).await?,
        PageAction::Recover => recovery::effects(view, name).await?,
        PageAction::Activate => recovery::activation_warning(&view.node(name).await?, &view.recoveries().await),
        PageAction::RollbackStack => rollback::effects(view, name, to).await?,
        PageAction::Scale => writer_warning(&view.service(name).await?),
        PageAction::Rollback => {
            html! { (failed_versions(&history, to)?) (follower_pause(view, &view.service(name).await?).await) }
        }
        _ if action.is_for_data() => data_choices(view, name, action == PageAction::UseCopy).await?,
        _ if action.is_for_follower() => follower_fields(view, action, name).await,
        _ => Html::default(),
    };
    let is_harmful = action.is_harmful() || (action == PageAction::Activate && !is_empty(&details));
    let versions = history.last().zip(history.iter().find(|record| record.spec_version == to));
    let unit = if action == PageAction::RollbackStack { "revision" } else { "version" };
    // The follower of previews has no page.
    let back = if name.contains('*') { "/ui/stacks".to_owned() } else { url(section, name) };
    let body = html! {
        form.card.form method="post" action=(action.url(name)) {
            h2 #question { (label) " " (shown) @if to > 0 { " to " (unit) " " (to) } "?" }
            p { (effect) }
            @if let Some((current, target)) = versions { (diff::between(current, target)) }
            @if let Some(count) = replicas { label { "Replicas" input type="number" name="replicas" min="0" value=(count) required; } }
            (details)
            input type="hidden" name="to" value=(to);
            div {
                small { "The same on the command line" }
                pre {
                    "skep " (command) @if to > 0 { " --to " (to) } " " (quote(&shown))
                    @if let Some(count) = replicas { "=" output { (count) } }
                    @if action.is_for_data() || action == PageAction::Drain { output {} }
                    @if action.is_for_variable() { " KEY" }
                }
            }
            p.bad role="alert" {}
            .row { a.button.end data-cancel href=(back) { "Cancel" } button.primary.bad[is_harmful] { (label) } }
        }
    };
    Ok(WebPage { is_static: true, ..WebPage::new(label, body) })
}

/// Warns before a service with one replica and data gets a second one.
fn writer_warning(service: &ServiceSummary) -> Html {
    let spec = service.whole_spec().filter(|_| service.desired == 1);
    html! {
        @if let Some(mount) = spec.as_ref().and_then(|spec| spec.task.writable_mounts().next()) {
            .banner.warning { p {
                "It writes to " code { (mount.target) } ". A second replica writes the same files at once, or starts "
                "without them. A database survives neither."
            } }
        }
    }
}

/// Names the failed versions that a rollback passes over. Refuses a failed version as the target.
fn failed_versions(history: &[pb::SpecRecord], to: u64) -> Result<Html, Status> {
    let failed = history.iter().filter(|record| record.outcome() == SpecOutcome::Failed && record.spec_version >= to);
    let failed: Vec<u64> = failed.map(|record| record.spec_version).collect();
    if failed.contains(&to) {
        return Err(Status::failed_precondition(format!("version {to} has failed; choose another one in the history")));
    }
    Ok(html! { @for version in failed { p.muted { "Version " (version) " has failed, so it is not offered." } } })
}

/// Says that the rollback of a service pauses the follower of its stack.
async fn follower_pause(view: &ClusterView<'_>, service: &ServiceSummary) -> Html {
    let followers = view.followers().await;
    let mut entries = followers.iter().flat_map(|it| &it.stacks);
    let pauses = entries.any(|it| service.stack() == Some(&it.stack) && it.pause.is_none());
    html! { @if pauses { p { "The follower of its stack then deploys no commit until you resume it." } } }
}

/// Asks for a variable, or names the job that a cancellation ends.
async fn follower_fields(view: &ClusterView<'_>, action: PageAction, name: &str) -> Html {
    let followers = view.followers().await;
    let stored = followers.iter().filter(|it| it.name == name).flat_map(|it| it.variables().into_keys());
    let waits = followers.iter().flat_map(|it| &it.stacks).filter(|it| it.stack == name).flat_map(|it| &it.wait);
    match action {
        PageAction::SetVariable => html! {
            label { "Name" input name="key" required autocomplete="off"; }
            label { "Value" input type="password" name="value" autocomplete="new-password"; }
        },
        PageAction::UnsetVariable => {
            html! { label { "Name" select name="key" { @for key in stored { option { (key) } } } } }
        }
        PageAction::CancelRelease => html! {
            @for wait in waits.filter(|it| !it.job.is_empty()) {
                p.bad { (sentence(&format!("{}, and may stop half done", wait.describe(name, Moment(now_ms())).0))) }
                input type="hidden" name="ends_job" value="true";
            }
        },
        _ => Html::default(),
    }
}

/// Lets the user choose a node, and a replica if several wait. An option has its flag for the command.
async fn data_choices(view: &ClusterView<'_>, service: &str, needs_copy: bool) -> Result<Html, Status> {
    let (mut nodes, progress) = tokio::try_join!(view.nodes(), view.progress(service))?;
    let waits = || progress.slots.iter().filter_map(|slot| slot.data_wait.as_ref());
    let is_awaited = |source: &String| waits().any(|wait| wait.source.is_empty() || wait.source == *source);
    let has_copy = |data: &pb::NodeData| data.marks.iter().flat_map(|it| it.sources.keys()).any(is_awaited);
    nodes.retain(|node| !needs_copy || node.description.data.as_ref().is_some_and(has_copy));
    let waiting = progress.slots.iter().filter(|it| it.slot > 0 && it.data_wait.is_some());
    let slots: Vec<u32> = waiting.map(|it| it.slot).collect();
    Ok(html! {
        label { "Node" select name="node" {
            option value="" { "The managers choose" }
            @for node in nodes.iter().filter(|node| node.status.state() != pb::NodeState::Down) {
                option value=(node.id) data-flag={ " --node " (quote(node.name())) } { (node.name()) }
            }
        } }
        @if slots.len() > 1 {
            label { "Replica" select name="slot" {
                option value="0" { "All that wait" }
                @for slot in slots { option data-flag={ " --slot " (slot) } { (slot) } }
            } }
        }
    })
}

pub(crate) async fn run(
    Extension(visitor): Extension<Visitor>,
    Path((action, name)): Path<(PageAction, String)>,
    Form(form): Form<ActionForm>,
) -> (StatusCode, String) {
    match within(CHANGE_TIME_MAX, call(&visitor.client, action, name, form)).await {
        Ok(warnings) => {
            (StatusCode::ACCEPTED, format!("The managers have accepted the change. {}", sentence(&warnings.join("; "))))
        }
        Err(status) if is_outage(&status) => {
            (http_status(&status), explain(&status) + " Check the result before you try again.")
        }
        Err(status) => (http_status(&status), explain(&status)),
    }
}

/// Makes the change, and returns the warnings of the managers.
async fn call(client: &UserClient, action: PageAction, name: String, form: ActionForm) -> Result<Vec<String>, Status> {
    let mut control = client.control();
    let update = |action: UpdateAction| pb::ControlUpdateRequest { r#ref: name.clone(), action: action.into() };
    let reply = match action {
        PageAction::Scale => {
            let invalid = |_| Status::invalid_argument("the number of replicas is no whole number, or is out of range");
            let replicas = Some(form.replicas.unwrap_or_default().parse().map_err(invalid)?);
            control.scale_service(pb::ScaleServiceRequest { r#ref: name, replicas }).await
        }
        PageAction::Restart => control.restart_service(reference(&name)).await,
        PageAction::Pause => control.control_update(update(UpdateAction::Pause)).await,
        PageAction::Resume => control.control_update(update(UpdateAction::Resume)).await,
        PageAction::Abort => control.control_update(update(UpdateAction::Abort)).await,
        PageAction::Rollback => {
            control
                .rollback_service(pb::RollbackServiceRequest {
                    r#ref: name,
                    to_spec_version: form.to,
                    ..Default::default()
                })
                .await
        }
        PageAction::Run => return control.run_job(reference(&name)).await.map(|_| Vec::new()),
        PageAction::RollbackStack => {
            let plan = control.rollback_stack(pb::RollbackStackRequest { name, revision: form.to }).await?.into_inner();
            return Ok(plan.steps.into_iter().map(|step| step.notice).filter(|notice| !notice.is_empty()).collect());
        }
        PageAction::Drain | PageAction::PauseNode | PageAction::Activate => {
            if action == PageAction::Drain && form.move_volumes && drain::begin_moves(client, &name).await? {
                return Ok(vec!["the volumes are moving, and the node is drained when they have arrived".to_owned()]);
            }
            return set_availability(client, name, action).await;
        }
        PageAction::Recover => return recovery::begin(client, &name).await,
        PageAction::UseCopy | PageAction::StartEmpty => {
            let choice = if action == PageAction::UseCopy { DataChoice::UseCopy } else { DataChoice::StartEmpty };
            let request =
                pb::RebindDataRequest { r#ref: name, choice: choice.into(), node: form.node, slot: form.slot };
            return Ok(control.rebind_data(request).await?.into_inner().changes);
        }
        PageAction::PauseFollower => return steer(client, name, FollowerAction::Pause, false).await,
        PageAction::ResumeFollower => return steer(client, name, FollowerAction::Resume, false).await,
        PageAction::CancelRelease => return steer(client, name, FollowerAction::Cancel, form.ends_job).await,
        PageAction::SetVariable | PageAction::UnsetVariable => {
            let mut request = pb::UpdateVariablesRequest { name, ..Default::default() };
            match action {
                PageAction::SetVariable => request.set = [(form.key, form.value)].into(),
                _ => request.unset = vec![form.key],
            }
            return FollowersClient::new(client.channel()).update_variables(request).await.map(|_| Vec::new());
        }
    };
    Ok(reply?.into_inner().warnings)
}

async fn set_availability(client: &UserClient, name: String, action: PageAction) -> Result<Vec<String>, Status> {
    let node = client.control().get_node(reference(&name)).await?.into_inner().node.unwrap_or_default();
    let (version, mut spec) = (node.meta.unwrap_or_default().version, node.spec.unwrap_or_default());
    spec.set_availability(match action {
        PageAction::Drain => Availability::Drain,
        PageAction::PauseNode => Availability::Pause,
        _ => Availability::Active,
    });
    let request = pb::UpdateNodeRequest { r#ref: name, version, spec: Some(spec) };
    client.control().update_node(request).await.map(|_| Vec::new())
}

async fn steer(
    client: &UserClient,
    name: String,
    action: FollowerAction,
    ends_job: bool,
) -> Result<Vec<String>, Status> {
    let request = pb::ControlFollowerRequest { name, action: action.into(), ends_job };
    FollowersClient::new(client.channel()).control_follower(request).await.map(|_| Vec::new())
}
