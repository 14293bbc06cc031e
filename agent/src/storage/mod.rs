//! The data of volumes on this node: directories, pools and the trash. Nothing here knows a driver or an instance's spec.

pub(crate) mod disks;
pub(crate) mod pause;
pub(crate) mod pools;
mod trash;

pub(crate) use disks::Disks;
