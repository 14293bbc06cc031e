//! Gives a container the limits on size and I/O that resource plugins have assigned to it.

use bollard::models::{HostConfig, ThrottleDevice};
use palisade_node_config::container::DiskLimits;
use palisade_proto::agent::InstanceSpec;

use crate::driver::Problem;

pub(super) fn apply(spec: &InstanceSpec, host: &mut HostConfig) -> Result<(), Problem> {
    let Some(label) = spec.labels.get(DiskLimits::LABEL) else { return Ok(()) };
    let limits: DiskLimits = serde_json::from_str(label).map_err(|error| {
        let why = format!("this agent cannot read the disk limits ({error}): upgrade it");
        Problem::new("UNSUPPORTED", why)
    })?;

    if limits.size_bytes > 0 {
        host.storage_opt = Some([("size".to_owned(), limits.size_bytes.to_string())].into());
    }

    for (device, text) in &limits.rates {
        let Some(rates) = parse_rates(text) else {
            let why = format!(
                "a resource plugin's iops_options for {device} must be four numbers, such as 100:100:0:0"
            );
            return Err(Problem::new("INVALID_SPEC", why));
        };
        let lists = [
            &mut host.blkio_device_read_iops,
            &mut host.blkio_device_write_iops,
            &mut host.blkio_device_read_bps,
            &mut host.blkio_device_write_bps,
        ];
        for (list, rate) in lists.into_iter().zip(rates) {
            if rate > 0 {
                let throttle = ThrottleDevice { path: Some(device.clone()), rate: Some(rate) };
                list.get_or_insert_default().push(throttle);
            }
        }
    }
    Ok(())
}

fn parse_rates(text: &str) -> Option<[i64; 4]> {
    let mut rates = Vec::new();
    for part in text.split(':') {
        rates.push(part.parse::<i64>().ok().filter(|rate| *rate >= 0)?);
    }
    rates.try_into().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn host_config(rates: &str) -> Result<Value, Problem> {
        let limits = json!({"sizeBytes": 4096, "rates": {"/dev/sda": rates}});
        let mut spec = InstanceSpec::default();
        spec.labels.insert(DiskLimits::LABEL.to_owned(), limits.to_string());
        let mut host = HostConfig::default();
        apply(&spec, &mut host)?;
        Ok(json!(host))
    }

    #[test]
    fn each_rate_but_zero_becomes_a_throttle() {
        let throttle = |rate: i64| json!([{"Path": "/dev/sda", "Rate": rate}]);
        let host = host_config("1:2:0:4").unwrap();
        assert_eq!(host["StorageOpt"], json!({"size": "4096"}));
        assert_eq!(host["BlkioDeviceReadIOps"], throttle(1));
        assert_eq!(host["BlkioDeviceWriteIOps"], throttle(2));
        assert_eq!(host["BlkioDeviceReadBps"], Value::Null);
        assert_eq!(host["BlkioDeviceWriteBps"], throttle(4));
    }

    #[test]
    fn malformed_rates_are_refused() {
        for rates in ["", "1:2:3", "1:2:3:4:5", "1:2:3:-4", "1:2:3:fast"] {
            assert_eq!(host_config(rates).unwrap_err().code, "INVALID_SPEC", "{rates}");
        }
    }
}
