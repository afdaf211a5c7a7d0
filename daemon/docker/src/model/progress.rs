//! The JSON lines that report the progress of pulls, pushes, loads and imports.

use serde::Serialize;
use skep_image::registry::{LayerProgress, LayerState, PullProgress};
use skep_wire::bodies::{ProgressDetail, ProgressLine};

fn layer_line(layer: &LayerProgress, direction: Direction) -> ProgressLine {
    let detail = match layer.state {
        LayerState::Downloading(current) | LayerState::Pushing(current) => {
            ProgressDetail { current, total: layer.size_bytes }
        }
        _ => ProgressDetail::default(),
    };
    let status = match &layer.mounted_from {
        Some(repository) if layer.state == LayerState::Mounted => format!("Mounted from {repository}"),
        _ => direction.status(layer.state).to_owned(),
    };
    ProgressLine { status, detail: Some(detail), id: Some(layer.digest.short().to_owned()) }
}

/// Whether the daemon receives or sends the layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Pull,
    Push,
}

impl Direction {
    fn status(self, state: LayerState) -> &'static str {
        match state {
            LayerState::Waiting if self == Self::Pull => "Pulling fs layer",
            LayerState::Waiting => "Waiting",
            LayerState::Downloading(_) => "Downloading",
            LayerState::Unpacking => "Extracting",
            LayerState::Done => "Pull complete",
            LayerState::Exists if self == Self::Pull => "Already exists",
            LayerState::Exists => "Layer already exists",
            LayerState::Preparing => "Preparing",
            LayerState::Pushing(_) => "Pushing",
            LayerState::Pushed => "Pushed",
            LayerState::Mounted => "Mounted",
        }
    }
}

/// Compares snapshots of the progress of a pull or push. Returns lines for the layers that have
/// changed.
#[derive(Debug)]
pub(crate) struct LayerLines {
    direction: Direction,
    /// The last state that was reported to the client, for each layer.
    shown: Vec<LayerState>,
}

impl LayerLines {
    pub(crate) fn new(direction: Direction) -> Self {
        Self { direction, shown: Vec::new() }
    }

    /// Returns the lines for the layers that have changed since the previous snapshot.
    pub(crate) fn next(&mut self, snapshot: &PullProgress) -> Vec<ProgressLine> {
        let mut lines = Vec::new();
        for (index, layer) in snapshot.layers.iter().enumerate() {
            let is_new = index >= self.shown.len();
            if is_new && layer.state != LayerState::Exists && layer.state != LayerState::Waiting {
                let waiting = LayerProgress { state: LayerState::Waiting, ..layer.clone() };
                lines.push(layer_line(&waiting, self.direction));
            }
            if is_new {
                self.shown.push(layer.state);
            } else if self.shown[index] == layer.state {
                continue;
            }
            self.shown[index] = layer.state;
            lines.push(layer_line(layer, self.direction));
        }
        lines
    }
}

/// The last line of a push.
#[derive(Debug, Serialize)]
pub(crate) struct PushedLine {
    #[serde(rename = "progressDetail")]
    detail: ProgressDetail,
    aux: Pushed,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Pushed {
    tag: String,
    digest: String,
    size: u64,
}

impl PushedLine {
    pub(crate) fn new(tag: &str, digest: String, size: u64) -> Self {
        Self { detail: ProgressDetail::default(), aux: Pushed { tag: tag.to_owned(), digest, size } }
    }
}

#[cfg(test)]
mod tests {
    use skep_image::Digest;

    use super::*;

    #[test]
    fn layer_progress_is_reported_only_when_it_changes() {
        let layer = |name: &str, state| {
            let digest = Digest::of(name.as_bytes());
            LayerProgress { digest, size_bytes: 9, state, mounted_from: None }
        };
        let mut lines = LayerLines::new(Direction::Pull);
        let mut next = |states: [LayerState; 2]| {
            let layers = vec![layer("a", states[0]), layer("b", states[1])];
            let lines = lines.next(&PullProgress { layers });
            serde_json::to_string(&lines).unwrap()
        };
        let (a, b) = ("ca978112ca1b", "3e23e8160039");
        assert_eq!(
            next([LayerState::Exists, LayerState::Downloading(4)]),
            format!(
                r#"[{{"status":"Already exists","progressDetail":{{}},"id":"{a}"}},{{"status":"Pulling fs layer","progressDetail":{{}},"id":"{b}"}},{{"status":"Downloading","progressDetail":{{"current":4,"total":9}},"id":"{b}"}}]"#
            )
        );
        assert_eq!(next([LayerState::Exists, LayerState::Downloading(4)]), "[]");
        let done = format!(r#"[{{"status":"Pull complete","progressDetail":{{}},"id":"{b}"}}]"#);
        assert_eq!(next([LayerState::Exists, LayerState::Done]), done);
    }
}
