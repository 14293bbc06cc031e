//! How a node tells the replicas which container images it has.

/// The condition whose message is a JSON list of [`key`]s.
pub const CONDITION: &str = "IMAGES";
/// The most images that a node reports.
pub const REPORTED_MAX: usize = 128;

/// A short hash of an image's name and tag, which is never 0. A collision only makes placement slightly worse.
#[must_use]
pub fn key(reference: &str) -> u32 {
    // Images that differ only in their digest usually share most layers.
    let name = reference.split('@').next().unwrap_or_default();
    let name = name.trim_start_matches("docker.io/").trim_start_matches("library/");
    let bytes = name.trim_end_matches(":latest").bytes();
    bytes
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
        .max(1)
}

#[cfg(test)]
mod tests {
    use super::key;

    #[test]
    fn the_ways_to_write_one_image_have_one_key() {
        assert_eq!(key("redis"), key("docker.io/library/redis:latest@sha256:00"));
        assert_ne!(key("redis:7"), key("redis:8"));
    }
}
