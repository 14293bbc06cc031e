//! Closes the local addresses of processes to the users of other tenants.

use std::{io, net::SocketAddr};

use palisade_wireguard::netlink::{Message, array};
use rustix::net::netlink::SOCK_DIAG;
use tokio::net::TcpStream;

use super::{Member, Plan, routes::Route};

const ROOT: u32 = 0;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const AF_INET: u8 = 2;
const IPPROTO_TCP: u8 = 6;
/// Offsets in the kernel's `inet_diag_msg`.
const UID_AT: usize = 64;
const INODE_AT: usize = 68;

/// `PLAN-7`: whether a connection to a process's local address may be carried on.
pub(super) fn may_use(plan: &Plan, route: &Route, client: &TcpStream) -> bool {
    let owner = &route.member;
    // A client that has already closed its socket cannot be identified, so ask only if it could be a stranger.
    let has_strangers = match owner.user {
        Some(_) => plan.tenants_on_node.iter().any(|tenant| *tenant != owner.tenant),
        None => !plan.isolated_users.is_empty(),
    };
    if !has_strangers {
        return true;
    }

    match user_of(client) {
        Ok(user) => admits(plan, owner, user),
        Err(error) => {
            tracing::warn!(link = route.link, %error, "cannot tell who has connected to a local address");
            false
        }
    }
}

fn admits(plan: &Plan, owner: &Member, user: u32) -> bool {
    match owner.user {
        Some(own) => user == own || user == ROOT,
        // Without isolation its processes can have any user, so only the users of isolated tenants are known strangers.
        None => !plan.isolated_users.contains(&user),
    }
}

/// The user that holds the other end of a connection within this machine.
fn user_of(client: &TcpStream) -> io::Result<u32> {
    let (SocketAddr::V4(from), SocketAddr::V4(to)) = (client.peer_addr()?, client.local_addr()?)
    else {
        return Err(io::ErrorKind::Unsupported.into());
    };
    // An `inet_diag_req_v2` for one socket in any state, on any interface, and without a cookie.
    let request: [&[u8]; 10] = [
        &[AF_INET, IPPROTO_TCP, 0, 0],
        &[0xff; 4],
        &from.port().to_be_bytes(),
        &to.port().to_be_bytes(),
        &from.ip().octets(),
        &[0; 12],
        &to.ip().octets(),
        &[0; 12],
        &[0; 4],
        &[0xff; 8],
    ];
    let found = Message::new(&request.concat()).send(Some(SOCK_DIAG), SOCK_DIAG_BY_FAMILY, 0)?;
    let field = |at| found.first().and_then(|body| array(body, at)).map(u32::from_ne_bytes);
    // A socket that its process has closed has no inode, and appears to be root's.
    let user = field(UID_AT).filter(|_| field(INODE_AT).is_some_and(|inode| inode != 0));
    user.ok_or_else(|| io::Error::other("it has closed its socket"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_isolated_tenants_address_admits_only_its_own_user_and_root() {
        let plan = Plan { isolated_users: [70_001, 70_002].into(), ..Plan::default() };
        let admitted = |user: Option<u32>| {
            let owner = Member { user, ..Member::default() };
            [ROOT, 1000, 70_001, 70_002].map(|caller| admits(&plan, &owner, caller))
        };
        assert_eq!(admitted(Some(70_001)), [true, false, true, false], "PLAN-7");
        assert_eq!(admitted(None), [true, true, false, false], "PLAN-7");
    }
}
