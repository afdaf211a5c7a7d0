//! Transfers a folder with BuildKit's call `DiffCopy`. The sender lists all entries, and the
//! receiver requests the files that it lacks by their position in the list.
//!
//! The messages are defined here, because the generated ones refuse names that are not UTF-8.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use bollard_buildkit_proto::fsutil::types::packet::PacketType;
use bytes::Bytes;
use skep_common::task::blocking;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tonic::Status;

use super::rpc::{CHUNK_BYTES, Rpc, RpcInput, RpcOutput, io_error};
use super::{ChangeStamp, ClientFolder, FileChunk, FolderEntry, FolderEntryKind};

/// Maximum number of entries in a folder. A build with more fails.
const ENTRIES_MAX: usize = 5_000_000;

// The bits of Go's type `FileMode`.
const DIRECTORY: u32 = 1 << 31;
const SYMLINK: u32 = 1 << 27;
const DEVICE: u32 = 1 << 26;
const FIFO: u32 = 1 << 25;
const SOCKET: u32 = 1 << 24;
/// The setuid, setgid and sticky bits, each as in chmod(2) and as in Go.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

#[derive(prost::Message)]
struct FilePacket {
    #[prost(enumeration = "PacketType", tag = 1)]
    kind: i32,
    #[prost(message, optional, tag = 2)]
    stat: Option<FileStat>,
    #[prost(uint32, tag = 3)]
    index: u32,
    #[prost(bytes = "bytes", tag = 4)]
    data: Bytes,
}

impl FilePacket {
    fn new(kind: PacketType, index: u32) -> Self {
        Self { kind: kind.into(), index, ..Self::default() }
    }
}

/// An entry of the list. Only `skep build` sends the fields from 100 on.
#[derive(prost::Message)]
struct FileStat {
    #[prost(bytes, tag = 1)]
    path: Vec<u8>,
    #[prost(uint32, tag = 2)]
    mode: u32,
    #[prost(uint64, tag = 5)]
    size_bytes: u64,
    #[prost(int64, tag = 6)]
    modified_ns: i64,
    #[prost(bytes, tag = 7)]
    link: Vec<u8>,
    #[prost(btree_map = "string, bytes", tag = 10)]
    xattrs: BTreeMap<String, Vec<u8>>,
    #[prost(uint64, optional, tag = 100)]
    inode: Option<u64>,
    #[prost(int64, tag = 101)]
    changed_ns: i64,
    #[prost(bool, tag = 102)]
    is_recent: bool,
}

impl From<FolderEntry> for FileStat {
    fn from(entry: FolderEntry) -> Self {
        let FolderEntry { path, kind, mode, size_bytes, modified_ns, xattrs, stamp } = entry;
        let (kind, link) = match kind {
            FolderEntryKind::File => (0, Vec::new()),
            FolderEntryKind::HardLink(first) => (0, first),
            FolderEntryKind::Directory => (DIRECTORY, Vec::new()),
            FolderEntryKind::Symlink(target) => (SYMLINK, target),
            FolderEntryKind::Fifo => (FIFO, Vec::new()),
            FolderEntryKind::Other => (SOCKET, Vec::new()),
        };
        let special: u32 = SPECIAL_BITS.iter().filter(|(unix, _)| mode & unix != 0).map(|(_, go)| go).sum();
        let (inode, changed_ns) = match stamp {
            ChangeStamp::Inode { number, changed_ns } => (Some(number), changed_ns),
            ChangeStamp::Recent | ChangeStamp::Unknown => (None, 0),
        };
        let (mode, xattrs) = (kind | special | (mode & 0o777), xattrs.into_iter().collect());
        Self {
            path,
            mode,
            size_bytes,
            modified_ns,
            link,
            xattrs,
            inode,
            changed_ns,
            is_recent: stamp == ChangeStamp::Recent,
        }
    }
}

impl From<FileStat> for FolderEntry {
    fn from(stat: FileStat) -> Self {
        let FileStat { path, mode, size_bytes, modified_ns, link, xattrs, inode, changed_ns, is_recent } = stat;
        let kind = match mode & (DIRECTORY | SYMLINK | DEVICE | FIFO | SOCKET) {
            0 if link.is_empty() => FolderEntryKind::File,
            0 => FolderEntryKind::HardLink(link),
            DIRECTORY => FolderEntryKind::Directory,
            SYMLINK => FolderEntryKind::Symlink(link),
            FIFO => FolderEntryKind::Fifo,
            _ => FolderEntryKind::Other,
        };
        let special: u32 = SPECIAL_BITS.iter().filter(|(_, go)| mode & go != 0).map(|(unix, _)| unix).sum();
        let stamp = match inode {
            Some(number) => ChangeStamp::Inode { number, changed_ns },
            None if is_recent => ChangeStamp::Recent,
            None => ChangeStamp::Unknown,
        };
        let size_bytes = if kind == FolderEntryKind::File { size_bytes } else { 0 };
        let (mode, xattrs) = (special | (mode & 0o777), xattrs.into_iter().collect());
        Self { path, kind, mode, size_bytes, modified_ns, xattrs, stamp }
    }
}

async fn next_packet(input: &mut RpcInput) -> Result<FilePacket, Status> {
    let packet: FilePacket = input.one().await?;
    if packet.kind() == PacketType::PacketErr {
        return Err(Status::unknown(String::from_utf8_lossy(&packet.data)));
    }
    Ok(packet)
}

/// The receiver of a folder.
#[derive(Debug)]
pub struct FolderReceiver(pub Rpc);

/// Returns the folder of a client that sends these encoded packets. The fuzzer uses it.
#[must_use]
pub fn recorded_folder(packets: Vec<Bytes>) -> Box<dyn ClientFolder> {
    Box::new(FolderReceiver(Rpc::recorded(packets)))
}

#[async_trait]
impl ClientFolder for FolderReceiver {
    async fn list(&mut self) -> io::Result<Vec<FolderEntry>> {
        let mut entries = Vec::new();
        while let Some(stat) = next_packet(&mut self.0.input).await.map_err(io_error)?.stat {
            if entries.len() == ENTRIES_MAX {
                return Err(io::Error::other(format!(
                    "it has more than {ENTRIES_MAX} files; list some in .dockerignore"
                )));
            }
            entries.push(stat.into());
        }
        Ok(entries)
    }

    async fn fetch(&mut self, wanted: Vec<u32>, chunks: mpsc::Sender<FileChunk>) -> io::Result<()> {
        let Rpc { input, output } = &mut self.0;
        let request = async {
            for &index in &wanted {
                // If the call has failed, the input has the reason.
                let _ = output.send(&FilePacket::new(PacketType::PacketReq, index)).await;
            }
            Ok(())
        };
        let receive = async {
            let mut missing = wanted.len();
            while missing > 0 {
                let FilePacket { index, data, .. } = next_packet(input).await.map_err(io_error)?;
                if data.is_empty() {
                    missing -= 1;
                } else {
                    chunks.send(FileChunk { index, data }).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
                }
            }
            io::Result::Ok(())
        };
        tokio::try_join!(request, receive)?;
        output.send(&FilePacket::new(PacketType::PacketFin, 0)).await.map_err(io_error)?;
        next_packet(input).await.map(drop).map_err(io_error)
    }
}

/// Sends a folder. Each entry comes with the path of its content. Returns the call, still open.
///
/// # Errors
/// If a requested file cannot be read, or if the receiver fails.
pub async fn send_files(mut rpc: Rpc, files: Vec<(FolderEntry, PathBuf)>) -> Result<Rpc, Status> {
    let mut contents = Vec::with_capacity(files.len());
    for (entry, path) in files {
        contents.push((entry.kind == FolderEntryKind::File).then_some(path));
        // If the call has failed, the input has the reason. This holds for all sends below.
        let _ = rpc.output.send(&FilePacket { stat: Some(entry.into()), ..FilePacket::default() }).await;
    }
    let _ = rpc.output.send(&FilePacket::default()).await;
    blocking(move || {
        loop {
            let request = Handle::current().block_on(next_packet(&mut rpc.input))?;
            if request.kind() == PacketType::PacketFin {
                rpc.output.send_blocking(&request)?;
                return Ok(rpc);
            }
            let path = contents.get_mut(request.index as usize).and_then(Option::take);
            let path =
                path.ok_or_else(|| Status::invalid_argument("the receiver asked for an entry that is no file"))?;
            match send_content(&rpc.output, request.index, &path) {
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                    return Err(Status::unknown(format!("read {}: {error}", path.display())));
                }
                _ => {}
            }
        }
    })
    .await
}

/// Sends the content of a file. An empty packet marks its end.
fn send_content(output: &RpcOutput, index: u32, path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    loop {
        let mut data = Vec::with_capacity(CHUNK_BYTES);
        let length = (&file).take(CHUNK_BYTES as u64).read_to_end(&mut data)?;
        output.send_blocking(&FilePacket { data: data.into(), ..FilePacket::new(PacketType::PacketData, index) })?;
        if length == 0 {
            return Ok(());
        }
    }
}
