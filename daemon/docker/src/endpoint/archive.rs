//! API endpoints that read and write files in containers.

use http::StatusCode;
use skep_engine::container::{CommitRequest, WriteFilesOptions};

use super::Answer;
use super::image::name_and_config;
use crate::call::{Call, Reply, StreamSender};
use crate::error::HttpError;
use crate::model::{ContainerBody, ContainerCommitted, FileChange, StoredRequest, path_header};
use crate::status::path_error;

/// The response header that describes the requested file.
const PATH_HEADER: &str = "x-docker-container-path-stat";

routes! {
    HEAD "/containers/{}/archive" => describe,
    GET "/containers/{}/archive" => read,
    PUT "/containers/{}/archive" => write,
    GET "/containers/{}/changes" => changes_of,
    GET "/containers/{}/export" => export,
    POST "/commit" => commit,
}

fn path(call: &Call) -> Result<String, HttpError> {
    let path = call.query.optional("path").map(str::to_owned);
    // The missing space after `path` is intentional: Docker's message has the same typo.
    path.ok_or_else(|| HttpError::invalid("bad parameter: pathcannot be empty"))
}

async fn describe(call: Call) -> Answer {
    let stat = call.api.config.containers.stat_path(&call.name, &path(&call)?).await;
    let stat = stat.map_err(|error| path_error(error, &call.name))?;
    Ok(Reply::status(StatusCode::OK).with_header(PATH_HEADER, &path_header(&stat)))
}

async fn read(call: Call) -> Answer {
    let (containers, path, name) = (call.api.config.containers.clone(), path(&call)?, call.name.clone());
    let stat = containers.stat_path(&name, &path).await.map_err(|error| path_error(error, &name))?;
    let work = |sender: StreamSender| async move {
        containers.read_files(&name, &path, sender.writer()).await.map_err(Into::into)
    };
    Ok(call.archive(work).await?.with_header(PATH_HEADER, &path_header(&stat)))
}

async fn write(mut call: Call) -> Answer {
    let path = path(&call)?;
    let options = WriteFilesOptions {
        no_overwrite_dir_non_dir: call.query.flag("noOverwriteDirNonDir"),
        copy_owner: call.query.flag("copyUIDGID"),
    };
    let archive = Box::new(call.archive_body());
    let written = call.api.config.containers.write_files(&call.name, &path, archive, options).await;
    written.map_err(|error| path_error(error, &call.name))?;
    Ok(Reply::status(StatusCode::OK))
}

/// Returns the files in which a container differs from its image, or `null` if there are none.
async fn changes_of(call: Call) -> Answer {
    let changes = call.api.config.containers.changes(&call.name).await?;
    let changes: Vec<FileChange> = changes.into_iter().map(FileChange::from).collect();
    Ok(Reply::json(&Some(changes).filter(|changes| !changes.is_empty())))
}

async fn export(call: Call) -> Answer {
    let (containers, name) = (call.api.config.containers.clone(), call.name.clone());
    containers.get(&name)?;
    let work =
        |sender: StreamSender| async move { containers.export(&name, sender.writer()).await.map_err(Into::into) };
    call.archive(work).await
}

/// Creates an image from a container. The request body can contain default settings for the new
/// image.
async fn commit(mut call: Call) -> Answer {
    let body: ContainerBody = call.json_or_default().await?;
    let (query, containers) = (&call.query, &call.api.config.containers);
    let container = containers.get(query.text("container"))?;
    let (name, config) = name_and_config(query, StoredRequest::of(&container).image_config(&body))?;
    let request = CommitRequest {
        name,
        author: query.text("author").to_owned(),
        comment: query.text("comment").to_owned(),
        config,
        pause: query.flag_or_missing("pause"),
    };
    let id = containers.commit(&container.id, request).await?.id;
    Ok(Reply::json_with(StatusCode::CREATED, &ContainerCommitted { id }))
}
