//! `skep image`, and the short forms `images`, `pull`, `push`, `load`, `save`, `import`, `history`,
//! `tag` and `rmi`.
//!
//! Each machine stores its own images. These commands handle only the images of the daemon that the
//! client is connected to.

mod command;
mod history;
mod list;
mod load;
mod pull;
mod push;
mod search;
mod upload;

pub(crate) use command::{ImageCommand, ImageRemoveFlags, TagFlags, inspect, remove, run, tag};
pub(crate) use history::{HistoryFlags, run as history};
pub(crate) use list::{ImagesFlags, run as list};
pub(crate) use load::{ImportFlags, LoadFlags, import, load};
pub(crate) use pull::{PullFlags, pull};
pub(crate) use push::{PushFlags, SaveFlags, push, save};
pub(crate) use search::{SearchFlags, search};
