//! The checks for a driver that attaches instances to the cluster network.

use std::net::{IpAddr, Ipv4Addr};

use palisade_node_config::network::Cidr;
use palisade_proto::agent::InstanceSpec;
use tokio::time::{sleep, timeout};

use super::{IDLE, LIMIT, POLL, Suite, capabilities::add_settings};
use crate::{
    driver::{Process, SharedDriver, network::Attachment, settings::Settings},
    system::links,
};

/// In a range that is reserved for tests of networks.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);

/// Checks a driver that [joins the cluster network](crate::driver::Driver::joins_network). `adapt` must add an image.
///
/// It creates a bridge, so call it as root, on a thread that is in a network namespace of the test's own.
///
/// # Panics
/// When the driver fails a check.
pub async fn run_network(driver: SharedDriver, adapt: impl Fn(&mut InstanceSpec)) {
    assert!(driver.joins_network(), "the driver does not join the cluster network");
    let suite = Suite { driver: driver.as_ref(), adapt: &adapt };
    let attachment = Attachment { address: ADDRESS, subnet: Cidr::new(ADDRESS, 24), mtu: 1400 };
    let mut settings = Settings::default();
    settings.cluster_network = true;

    let id = "attached";
    let holder = suite.network_holder(id, &settings);
    let mut holder = holder.expect("an instance on the cluster network needs an image");
    attachment.add_to(&mut holder.spec).unwrap();
    let holder = suite.launch(holder).await.id;
    settings.network_of = Some(holder.clone());
    let mut main = suite.start(id, IDLE, 1);
    add_settings(&mut main.spec, &settings);
    suite.launch(main).await;

    let bridges = links::bridges().unwrap();
    let bridge = bridges.iter().find(|bridge| bridge.name == attachment.bridge());
    let bridge = bridge.filter(|bridge| bridge.is_filtered).expect("call `prepare_bridge`");
    let ports = links::ports(bridge).unwrap();
    let namespace = suite.network_namespace(&holder).await;
    assert_eq!(suite.network_namespace(id).await, namespace, "a task joins its `network_of`");
    assert!(ports.contains_key(&namespace), "no veth pair leads from the task to the bridge");

    let address = IpAddr::from(ADDRESS);
    assert_eq!(driver.address_of(&holder), Some(address));
    assert_eq!(driver.instance_at(address).as_deref(), Some(id));

    suite.kill_and_remove(id).await;
    suite.kill_and_remove(&holder).await;
    assert_eq!(driver.address_of(&holder), None, "an address ends with its task");
    assert_eq!(driver.instance_at(address), None, "an address ends with its task");
    // The agent repeats this too, because a driver may remove what is left of a task later.
    let removal = async {
        while driver.remove_network(&bridge.name).await.is_err() {
            sleep(POLL).await;
        }
    };
    if timeout(LIMIT, removal).await.is_err() {
        driver.remove_network(&bridge.name).await.unwrap();
    }
    links::delete(&bridge.name).unwrap();
}

impl Suite<'_> {
    /// The id of a running task's network namespace. A driver may learn the process id shortly after the start.
    async fn network_namespace(&self, id: &str) -> i32 {
        let pid = async {
            loop {
                match self.inspect(id).await.process {
                    Process::Running { pid: 0, .. } => sleep(POLL).await,
                    Process::Running { pid, .. } => return pid,
                    other => panic!("{id} is {other:?}"),
                }
            }
        };
        let pid = timeout(LIMIT, pid).await.unwrap_or_else(|_| panic!("{id} has no process id"));
        links::namespace_of(pid).unwrap().unwrap_or_else(|| panic!("{id} has ended"))
    }
}
