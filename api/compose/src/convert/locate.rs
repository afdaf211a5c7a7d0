//! Finds the line that makes a service invalid.
//!
//! A validation error does not name a Compose key, because validation sees only the converted
//! service spec. To find the invalid key, this module removes one key at a time, and converts and
//! validates the service again. If the error disappears, the removed key is the cause. The module
//! then repeats the search among the children of that key.

use skep_proto::model::ServiceSpec;
use skep_proto::pb;

use super::stack::{Converter, Stack};
use crate::field::Field;
use crate::load::{Project, ProjectFiles};
use crate::remark::{Place, Remark};
use crate::yaml::{Value, YamlNode};

/// Maximum number of entries to try in one list or mapping. An error in a later entry is reported
/// at the first line of the list or mapping.
const ENTRIES_MAX: usize = 100;

/// A longer list or mapping is not searched at all, because each try converts all its entries.
const SEARCHED_MAX: usize = 500;

/// Maximum number of invalid services whose errors are traced to an exact line. Further errors are
/// reported at the first line of their service.
const SERVICES_MAX: usize = 8;

/// A function that validates a spec and returns the first error message. The message is worded to
/// follow "failed to".
pub type ServiceCheck = fn(&ServiceSpec) -> Option<String>;

impl Project {
    /// Validates each service of `stack`, and returns the errors. For each invalid service, also
    /// stores the location of the invalid key in `stack.places`. `stack` must come from
    /// [`Project::stack`].
    #[must_use]
    pub fn locate_problems(&self, machine: &dyn ProjectFiles, stack: &mut Stack, check: ServiceCheck) -> Vec<Remark> {
        let names = Converter::new(self, machine);
        let services = self.document.get("services").and_then(YamlNode::map);
        let mut problems = Vec::new();
        for spec in stack.spec.services.iter().filter_map(|service| service.spec.as_ref()) {
            let Some(problem) = problem_of(spec.clone(), check) else { continue };
            let Some(place) = stack.places.get_mut(&spec.name) else { continue };
            let entry = services.into_iter().flatten().find(|(key, _)| names.service_name(key) == spec.name);
            let entry = entry.filter(|_| problems.len() < SERVICES_MAX);
            if let Some(found) = entry.and_then(|(key, _)| self.locate(machine, key, &problem, check)) {
                *place = found;
            }
            problems.push(Remark { place: place.clone(), message: format!("failed to {problem}") });
        }
        problems
    }

    /// Returns the line of the value that causes `problem` in the service `key`. If two values
    /// conflict, returns the later line.
    pub(super) fn locate(
        &self,
        machine: &dyn ProjectFiles,
        key: &str,
        problem: &str,
        check: ServiceCheck,
    ) -> Option<Place> {
        let service = self.document.get("services")?.get(key)?;
        // The problem can also come from another service, for example through `volumes_from`.
        if problem_of(self.spec_of(machine, key, service)?, check)? != problem {
            return None;
        }
        let (mut path, mut found): (Vec<usize>, Option<Place>) = (Vec::new(), None);
        loop {
            if without(service, &path, SEARCHED_MAX).is_some() {
                return found;
            }
            let mut suspects: Vec<(bool, Place, usize)> = Vec::new();
            for position in 0..ENTRIES_MAX {
                let Some((rest, place)) = without(service, &path, position) else { break };
                let Some(spec) = self.spec_of(machine, key, &rest) else { continue };
                let left = problem_of(spec, check);
                if left.as_deref() != Some(problem) {
                    suspects.push((left.is_none(), place, position));
                }
            }
            // Prefer an entry whose removal makes the spec valid. An entry whose removal only
            // changes the error is weaker evidence, because the removal itself may have caused the
            // new error. Blame such an entry only if it is the only suspect.
            let is_only = suspects.len() == 1;
            match suspects.into_iter().max() {
                Some((is_solved, place, position)) if is_solved || is_only => {
                    path.push(position);
                    found = Some(place);
                }
                _ => return found,
            }
        }
    }

    /// Converts one service. Returns `None` if the conversion fails.
    fn spec_of(&self, machine: &dyn ProjectFiles, key: &str, service: &YamlNode) -> Option<pb::ServiceSpec> {
        let root = Field::new("the file", &self.document).fields().ok()?;
        let fields = Field::new(key, service).fields().ok()?;
        let entries = root.get("services").entries().ok()?;
        let mut converter = Converter::new(self, machine);
        converter.service_keys = entries.iter().map(|(key, _)| *key).collect();
        converter.declare(&root).ok()?;
        converter.service(&fields).ok()?.spec
    }
}

fn problem_of(spec: pb::ServiceSpec, check: ServiceCheck) -> Option<String> {
    match ServiceSpec::try_from(spec) {
        Ok(spec) => check(&spec),
        Err(error) => Some(error.to_string()),
    }
}

/// Returns a copy of `service` with one entry removed, and that entry's source line. `path` is the
/// sequence of child indexes that leads to a list or mapping, and `position` is the entry's index
/// there. Returns `None` if there is no such entry.
fn without(service: &YamlNode, path: &[usize], position: usize) -> Option<(YamlNode, Place)> {
    let mut rest = service.clone();
    let mut parent = &mut rest;
    for step in path {
        parent = parent.children_mut().into_iter().nth(*step)?;
    }
    let removed = match &mut parent.value {
        Value::List(items) => (position < items.len()).then(|| items.remove(position))?,
        Value::Map(map) => {
            let key = map.keys().nth(position)?.clone();
            map.remove(&key)?
        }
        Value::Null | Value::Text { .. } => return None,
    };
    // A service without an image cannot be converted, so insert a valid dummy image.
    if service.get("image").is_some() && rest.get("image").is_none() {
        rest.insert("image", YamlNode::from_text(&removed.place, "image"));
    }
    Some((rest, removed.place))
}
