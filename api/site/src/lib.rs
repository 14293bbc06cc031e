//! What the control plane and a network boot site exchange: the `site` section of a node spec, the commands that
//! install a machine, and the check of an image's signature.
//!
//! A *site* is an agent that serves iPXE scripts, the installer and images on its network. A workflow first lists its
//! machine in [`Boot::machines`], and then sends these commands to the site, one after the other:
//!
//! | command | payload | result | when |
//! |---|---|---|---|
//! | [`PREPARE`] | [`Prepare`] | [`Prepared`] | Before the machine is touched |
//! | [`IDENTIFY`] | [`Identify`] | [`Identified`] | After the machine is powered on with network boot |
//! | [`WRITE`] | [`Write`] | [`Written`] | At most once |
//! | [`DELIVER`] | [`Deliver`] | none | After the join token is issued |
//! | [`REBOOT`] | [`Reboot`] | none | Last; then remove the machine from [`Boot::machines`] |
//!
//! Sections, payloads and results hold no secret. The site derives the join token's secret from a key on its own disk,
//! and reports only [`Identified::secret_sha256`]. Removing a machine from the section aborts its commands.
//!
//! # Invariants
//! - `SITE-1` No byte of an image is served before its digest and signature are verified.
//! - `SITE-2` A machine boots the installer only while a workflow lists it.
//! - `SITE-3` A disk is written only on a [`WRITE`] command, and only by the installer that was identified.

mod commands;
mod image;
mod section;

pub use commands::{
    DELIVER, Deliver, Disk, ERASE, Erase, IDENTIFY, Identified, Identify, KINDS, Kind, LANE,
    PREPARE, Prepare, Prepared, REBOOT, Reboot, WRITE, Write, Written, check_disk, code,
};
pub use image::{Image, check_url, parse_public_key, parse_sha256, parse_signature, verify};
pub use section::{BOOTS_MAX, Boot, Machine, Section, parse_mac, parse_uuid, same_uuid};

/// A site lists this among the `drivers` of its inventory.
pub const CAPABILITY: &str = palisade_node_config::Capability::Site.name();
