//! Converts the assignment messages that the managers send. An invalid template must not affect the
//! tasks of other templates. So the conversion stores an error in place of the invalid template,
//! and the agent refuses only the tasks that use it.

use skep_proto::convert::{ConvertError, required};
use skep_proto::model::{DesiredState, ParseIdError, ServiceId, TaskId};
use skep_proto::pb;

use crate::order::{Template, TemplateKey};

/// One message with assignments.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Assignments {
    /// Whether the message is part of a full sync, which lists all tasks of this node. If `false`,
    /// the message contains only changes.
    pub complete: bool,
    /// Whether this is the last message of the full sync.
    pub complete_end: bool,
    /// Templates that are new in this session. An invalid template is stored as an error.
    pub templates: Vec<(TemplateKey, Result<Template, ConvertError>)>,
    /// New tasks, and tasks whose assignment has changed.
    pub tasks: Vec<TaskAssignment>,
    /// Tasks to stop and remove.
    pub removed: Vec<TaskId>,
    /// Tasks that have ended, but whose logs must be kept. Empty unless `complete` is set.
    pub kept: Vec<TaskId>,
}

/// The assignment of one task to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskAssignment {
    /// The task.
    pub task: TaskId,
    /// The template of the task.
    pub template: TemplateKey,
    /// Slot in the service. Zero for a global service.
    pub slot: u32,
    /// The state that the managers want.
    pub desired: DesiredState,
    /// Version of the assignment, which grows with every change. The agent ignores an assignment
    /// with a lower version.
    pub generation: u64,
    /// The earlier task whose hostname this one keeps, if the managers know of one.
    pub named_after: Option<TaskId>,
}

impl TryFrom<pb::Assignments> for Assignments {
    type Error = ConvertError;

    fn try_from(message: pb::Assignments) -> Result<Self, ConvertError> {
        Ok(Self {
            complete: message.complete,
            complete_end: message.complete_end,
            templates: message.templates.into_iter().map(with_key).collect::<Result<_, _>>()?,
            tasks: message.tasks.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            removed: ids(&message.removed)?,
            kept: ids(&message.kept)?,
        })
    }
}

fn ids(bytes: &[Vec<u8>]) -> Result<Vec<TaskId>, ParseIdError> {
    bytes.iter().map(|id| TaskId::from_bytes(id)).collect()
}

type KeyedTemplate = (TemplateKey, Result<Template, ConvertError>);

fn with_key(message: pb::TaskTemplate) -> Result<KeyedTemplate, ConvertError> {
    let key = (ServiceId::from_bytes(&message.service_id)?, message.spec_version);
    Ok((key, message.try_into()))
}

impl TryFrom<pb::TaskTemplate> for Template {
    type Error = ConvertError;

    fn try_from(message: pb::TaskTemplate) -> Result<Self, ConvertError> {
        Ok(Self {
            service: ServiceId::from_bytes(&message.service_id)?,
            spec_version: message.spec_version,
            service_name: message.service_name,
            service_labels: message.service_labels,
            spec: required(message.spec, "task template", "spec")?.try_into()?,
            ports: message.ports.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        })
    }
}

impl From<&Template> for pb::TaskTemplate {
    fn from(template: &Template) -> Self {
        Self {
            service_id: template.service.to_bytes(),
            spec_version: template.spec_version,
            service_name: template.service_name.clone(),
            service_labels: template.service_labels.clone(),
            spec: Some((&template.spec).into()),
            ports: template.ports.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<pb::Assignment> for TaskAssignment {
    type Error = ConvertError;

    fn try_from(message: pb::Assignment) -> Result<Self, ConvertError> {
        Ok(Self {
            desired: message.desired().try_into()?,
            task: TaskId::from_bytes(&message.task)?,
            template: (ServiceId::from_bytes(&message.service_id)?, message.spec_version),
            slot: message.slot,
            generation: message.generation,
            named_after: TaskId::from_bytes(&message.named_after).ok(),
        })
    }
}

impl From<&TaskAssignment> for pb::Assignment {
    fn from(assignment: &TaskAssignment) -> Self {
        Self {
            task: assignment.task.to_bytes(),
            service_id: assignment.template.0.to_bytes(),
            spec_version: assignment.template.1,
            slot: assignment.slot,
            desired: pb::DesiredState::from(assignment.desired).into(),
            generation: assignment.generation,
            named_after: assignment.named_after.map(|task| task.to_bytes()).unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{ContainerSpec, TaskSpec};

    use super::*;

    fn template() -> Template {
        let container = ContainerSpec { image: "skep/hello".into(), ..ContainerSpec::default() };
        Template {
            service: ServiceId::new(1),
            spec_version: 2,
            service_name: "web".into(),
            service_labels: [("a".to_owned(), "b".to_owned())].into(),
            spec: TaskSpec { container, ..TaskSpec::default() },
            ports: Vec::new(),
        }
    }

    fn assignment() -> TaskAssignment {
        let (task, template) = (TaskId::new(3), (ServiceId::new(1), 2));
        TaskAssignment {
            task,
            template,
            slot: 4,
            desired: DesiredState::Running,
            generation: 5,
            named_after: Some(TaskId::new(6)),
        }
    }

    #[test]
    fn templates_and_assignments_survive_a_round_trip() {
        assert_eq!(Template::try_from(pb::TaskTemplate::from(&template())), Ok(template()));
        assert_eq!(TaskAssignment::try_from(pb::Assignment::from(&assignment())), Ok(assignment()));
    }

    #[test]
    fn invalid_template_does_not_affect_other_templates() {
        let bad = pb::TaskTemplate { spec: None, spec_version: 9, ..(&template()).into() };
        let message = pb::Assignments { templates: vec![bad, (&template()).into()], ..pb::Assignments::default() };
        let assignments = Assignments::try_from(message).unwrap();
        assert!(assignments.templates[0].1.is_err());
        assert_eq!(assignments.templates[1], (template().key(), Ok(template())));
    }

    #[test]
    fn message_with_an_invalid_task_id_is_refused() {
        let bad = pb::Assignment { task: Vec::new(), ..(&assignment()).into() };
        assert!(Assignments::try_from(pb::Assignments { tasks: vec![bad], ..pb::Assignments::default() }).is_err());
    }
}
