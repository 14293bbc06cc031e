//! The idle container that holds the network of an instance with init tasks or sidecars.
//!
//! An engine removes a network namespace's interfaces when its first container exits, so that one must outlive the others.
//! It is created from the main task's image, which may have no program that only waits, and a node may reach no registry.
//! So the driver copies one into it: a static executable of a few instructions.

use std::io;

use bollard::{
    body_full,
    models::{ContainerCreateBody, Mount, MountType},
    query_parameters::UploadToContainerOptions,
};
use tar::{Builder, Header};

use super::{api, connection::Connection};
use crate::driver::Problem;

/// Where the container has the program.
pub(super) const PROGRAM: &str = "/.palisade-idle";
const NOBODY: &str = "65534:65534";

/// Removes all privileges and data from a container.
pub(super) fn restrict(body: &mut ContainerCreateBody) {
    (body.user, body.working_dir) = (Some(NOBODY.to_owned()), Some("/".to_owned()));
    let host = body.host_config.get_or_insert_default();
    host.cap_drop = Some(vec!["ALL".to_owned()]);
    host.security_opt = Some(vec!["no-new-privileges".to_owned()]);
    for mount in host.mounts.iter_mut().flatten().filter(|one| one.typ == Some(MountType::VOLUME)) {
        *mount = in_memory(mount.target.take().unwrap_or_default());
    }
}

/// Covers a `VOLUME` of an image, for which the engine would otherwise create a volume.
pub(super) fn in_memory(path: String) -> Mount {
    Mount { typ: Some(MountType::TMPFS), target: Some(path), ..Mount::default() }
}

/// The ELF machine number, and code that waits for a signal in a loop.
fn code(arch: &str) -> Option<(u16, Vec<u8>)> {
    let words = |all: &[u32]| all.iter().flat_map(|word| word.to_le_bytes()).collect();
    match arch {
        // mov eax, 34 (pause); syscall; jmp to the start
        "x86_64" => Some((62, vec![0xb8, 34, 0, 0, 0, 0x0f, 0x05, 0xeb, 0xf7])),
        // mov x0 to x3, 0; mov x8, 73 (ppoll); svc 0; b to the start
        "aarch64" => {
            let arguments = [0xd280_0000, 0xd280_0001, 0xd280_0002, 0xd280_0003];
            let call = [0xd280_0928, 0xd400_0001, 0x17ff_fffa];
            Some((183, words(&[&arguments[..], &call].concat())))
        }
        _ => None,
    }
}

/// A 64-bit little-endian ELF file with one segment, which holds the whole file.
fn executable(machine: u16, code: &[u8]) -> Vec<u8> {
    const BASE: u64 = 0x40_0000;
    const HEADER_BYTES: u16 = 64;
    const SEGMENT_BYTES: u16 = 56;
    let start = u64::from(HEADER_BYTES + SEGMENT_BYTES);
    let size = start + code.len() as u64;
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    // Type (executable), machine, version, entry point, offsets of the segments and sections, flags.
    file.extend([2, machine].into_iter().flat_map(u16::to_le_bytes));
    file.extend(1_u32.to_le_bytes());
    file.extend([BASE + start, HEADER_BYTES.into(), 0].into_iter().flat_map(u64::to_le_bytes));
    file.extend(0_u32.to_le_bytes());
    // The sizes of the headers: one segment and no sections.
    file.extend([HEADER_BYTES, SEGMENT_BYTES, 1, 0, 0, 0].into_iter().flat_map(u16::to_le_bytes));
    // The segment: loadable, readable and executable; its offset, addresses, sizes and alignment.
    file.extend([1, 5].into_iter().flat_map(u32::to_le_bytes));
    file.extend([0, BASE, BASE, size, size, 0x1_0000].into_iter().flat_map(u64::to_le_bytes));
    file.extend(code);
    file
}

fn archive(program: &[u8]) -> io::Result<Vec<u8>> {
    let (mut builder, mut header) = (Builder::new(Vec::new()), Header::new_gnu());
    header.set_size(program.len() as u64);
    header.set_mode(0o555);
    builder.append_data(&mut header, PROGRAM.trim_start_matches('/'), program)?;
    builder.into_inner()
}

impl Connection {
    /// Copies [`PROGRAM`] into a container that has not started.
    pub(super) async fn add_idle_program(&self, container: &str) -> Result<(), Problem> {
        let (what, arch) = ("cannot prepare the instance's network", std::env::consts::ARCH);
        let (machine, code) = code(arch).ok_or_else(|| {
            let why = format!("containers cannot have init tasks or sidecars on {arch}");
            Problem::new("UNSUPPORTED", why)
        })?;
        let archive = archive(&executable(machine, &code))
            .map_err(|error| Problem::new("IO_ERROR", format!("{what}: {error}")))?;
        let options = UploadToContainerOptions { path: "/".to_owned(), ..Default::default() };
        let upload =
            self.docker.upload_to_container(container, Some(options), body_full(archive.into()));
        upload.await.map_err(|error| api::problem(what, &error))
    }
}
