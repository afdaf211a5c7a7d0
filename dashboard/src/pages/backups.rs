//! The backup targets, and the last snapshot of each volume in each of them, beside its standby.

use maud::{Html, ToHtml, html};
use skep_proto::pb::{self, StandbyState};
use tonic::Status;

use crate::findings;
use crate::html::{Badge, Paging, Tone, badge, commas, duration, empty, now_ms, prose, size, table, time};
use crate::layout::WebPage;
use crate::problems;
use crate::view::ClusterView;

const COLUMNS: [&str; 10] =
    ["Volume", "Node", "Target", "State", "Last snapshot", "Pace", "Size", "Pause", "Last check", "Standby"];

pub(super) async fn list(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let (targets, volumes) = tokio::try_join!(view.backup_targets(), view.volume_backups())?;
    let is_scheduled =
        |it: &pb::ClusterVolume| volumes.iter().any(|own| own.volume == it.name && !own.repositories.is_empty());
    let mut others = view.volumes().await.unwrap_or_default();
    others.retain(|it| !it.users.is_empty() && !is_scheduled(it));
    let unsaved = html! { @if !others.is_empty() { .banner { p { "Without snapshots: " (commas(others.iter().map(|it| &it.name))) } } } };
    if targets.is_empty() && volumes.is_empty() {
        let advice = empty("no volume gets snapshots; add a second node, or run `skep backup-target add`");
        return Ok(WebPage::new("Backups", html! { (advice) (unsaved) }));
    }
    let mut all = Vec::from_iter(
        volumes.iter().flat_map(|volume| volume.repositories.iter().map(move |status| (volume, status))),
    );
    all.sort_by_key(|(_, status)| state(status).0.rank());
    let found = all
        .into_iter()
        .filter(|(volume, status)| view.query.matches(&[&volume.volume, &volume.node_name, &status.target]));
    let body = html! {
        (findings::list(view, problems::of_backups(&targets, &volumes)))
        (table(["Target", "Location", "State", "Swarm saved"], targets.iter().map(|it| target_row(it, &volumes))))
        h2 { "Volumes" }
        (unsaved)
        (view.query.listing(COLUMNS, found, |(volume, status)| row(volume, status, &targets)))
    };
    Ok(WebPage::new("Backups", body))
}

/// Shows the age of the last snapshot of a volume. Shows nothing in a swarm without snapshots.
pub(super) fn last_snapshot(volume: &pb::ClusterVolume, backups: &[pb::VolumeBackup]) -> Html {
    let own = backups.iter().find(|it| it.is_protected() && it.volume == volume.name && it.node == volume.node);
    match own {
        Some(backup) => html! { a href="/ui/backups" { (last_or_first(backup, backup.saved_at().unwrap_or(0))) } },
        None => html! { @if !backups.is_empty() { small { "not scheduled" } } },
    }
}

/// Shows the standby of a volume, if it has one.
pub(super) fn standby(volume: &pb::ClusterVolume, backups: &[pb::VolumeBackup]) -> Html {
    let own = backups.iter().find(|it| it.standby.is_some() && it.volume == volume.name && it.node == volume.node);
    own.map(|it| standby_cell(it, now_ms())).unwrap_or_default()
}

/// Shows the node and the age of a standby, with its last pause.
fn standby_cell(volume: &pb::VolumeBackup, now: u64) -> Html {
    let Some(standby) = &volume.standby else { return Html::default() };
    let (node, age) = (&standby.node_name, duration(now.saturating_sub(standby.saved_at)));
    let text = match standby.state() {
        StandbyState::Missing => "missing".to_owned(),
        StandbyState::Filling => format!("{node}, filling ({})", size(standby.size_bytes)),
        _ if standby.saved_at == 0 => format!("{node}, no whole copy"),
        StandbyState::Current => format!("{node}, {age} old"),
        StandbyState::Behind => format!("{node}, {age} behind"),
        StandbyState::Waiting => format!("{node}, {age} old, ready for a recovery"),
    };
    html! {
        (text)
        small { @if standby.pause_ms > 0 { p { "Last pause: " (standby.pause_ms) " ms" } } (prose(&standby.cause)) }
    }
}

/// Shows the time of a snapshot, or the progress of the first one.
fn last_or_first(volume: &pb::VolumeBackup, saved_at: u64) -> Html {
    match volume.first_read_bytes {
        Some(bytes) => format!("the first one has read {}", size(bytes)).to_html(),
        None => time_or_never(saved_at),
    }
}

/// Describes the pace in one target. Beside other nodes, a bucket has only the hourly snapshots.
fn pace(volume: &pb::VolumeBackup, status: &pb::RepositoryStatus, targets: &[pb::BackupTarget]) -> Option<String> {
    let pace = volume.pace.as_ref()?;
    let target = targets.iter().find(|it| it.name == status.target && it.is_active() && status.is_wanted())?;
    let applies = target.is_nodes() || pace.is_for_recovery || !pace.schedule.is_empty();
    Some(if applies { pace.to_string() } else { "every hour".to_owned() })
}

fn time_or_never(at_ms: u64) -> Html {
    if at_ms == 0 { "never".to_html() } else { time(at_ms) }
}

fn target_row(target: &pb::BackupTarget, volumes: &[pb::VolumeBackup]) -> [Html; 4] {
    let copy = target.state.clone().unwrap_or_default();
    let mut statuses = volumes.iter().filter_map(|volume| volume.status(&target.name));
    let has_failures = statuses.any(|it| it.is_wanted() && !(it.error.is_empty() && it.check_error.is_empty()));
    let state = match copy.error.as_str() {
        _ if !target.is_active() => Badge(Tone::Warning, "Read-only"),
        "" if has_failures => Badge(Tone::Warning, "Has failures"),
        "" => Badge(Tone::Good, "Active"),
        _ => Badge(Tone::Bad, "Failed"),
    };
    [
        target.name.to_html(),
        target.location.to_html(),
        html! { (badge(state)) small { (prose(&copy.error)) } },
        time_or_never(copy.saved_at),
    ]
}

fn state(status: &pb::RepositoryStatus) -> Badge {
    match status.saved_at {
        _ if !status.check_error.is_empty() => Badge(Tone::Bad, "Check failed"),
        _ if !status.is_wanted() => Badge(Tone::Idle, "Not scheduled"),
        _ if problems::is_overdue(status, now_ms()) => Badge(Tone::Bad, "Overdue"),
        _ if !status.error.is_empty() => Badge(Tone::Warning, "Failed"),
        _ if status.is_beside_data => Badge(Tone::Warning, "On the same node"),
        0 => Badge(Tone::Busy, "Waiting"),
        _ => Badge(Tone::Good, "Saved"),
    }
}

fn row(volume: &pb::VolumeBackup, status: &pb::RepositoryStatus, targets: &[pb::BackupTarget]) -> [Html; 10] {
    let saved = Some(status).filter(|it| it.has_snapshot());
    [
        volume.volume.to_html(),
        volume.node_name.to_html(),
        status.target.to_html(),
        html! { (badge(state(status))) small { (prose(&status.error)) } },
        last_or_first(volume, status.saved_at),
        commas(pace(volume, status, targets)),
        commas(saved.map(|it| size(it.size_bytes))),
        commas(saved.map(|it| format!("{} ms", it.pause_ms))),
        time_or_never(status.checked_at),
        standby_cell(volume, now_ms()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_shows_its_node_its_age_and_its_pause() {
        for (state, saved_at, expected) in [
            (StandbyState::Current, 196_000, "&lt;n3, 4 seconds old"),
            (StandbyState::Filling, 0, "&lt;n3, filling (2 KiB)"),
            (StandbyState::Behind, 1_000, "&lt;n3, 3 minutes behind"),
            (StandbyState::Behind, 0, "&lt;n3, no whole copy"),
            (StandbyState::Waiting, 1_000, "&lt;n3, 3 minutes old, ready for a recovery"),
            (StandbyState::Missing, 0, "missing"),
        ] {
            let (node_name, state) = ("<n3".into(), state.into());
            let standby =
                pb::Standby { node_name, state, saved_at, size_bytes: 2_048, pause_ms: 12, ..Default::default() };
            let shown = standby_cell(&pb::VolumeBackup { standby: Some(standby), ..Default::default() }, 200_000);
            assert_eq!(shown.into_string(), format!("{expected}<small><p>Last pause: 12 ms</p></small>"));
        }
        assert_eq!(standby_cell(&pb::VolumeBackup::default(), 0).into_string(), "");
    }
}
