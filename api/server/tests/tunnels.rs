//! The replica's part of a tunnel, with a scripted agent and a client that is another replica.

use palisade_api::pki::Identity;
use palisade_proto::agent::{Hello, down::Msg};
use palisade_state::Runtime;
use palisade_tunnel::{Channel, Control, Data, Error, Failure, Message, Tunnel};

use crate::support::{
    World,
    agent::{self, Node},
    client,
    nodes::instance,
    world,
};

async fn connect(world: &World, who: Option<&Identity>, path: &str) -> Result<Tunnel, Error> {
    let stream = client::connect(world, client::tls(&world.authority, who)).await.unwrap();
    Tunnel::connect(stream, "localhost", &format!("/internal/tunnels/{path}")).await
}

async fn exec(world: &World, node: &Node) -> Tunnel {
    let issued = world.authority.issue_replica(2, &["127.0.0.1:0".into()], world.rt.wall_ms());
    let replica = Identity::try_from(&issued.unwrap()).unwrap();
    connect(world, Some(&replica), &format!("{}/{}/exec", node.id, instance())).await.unwrap()
}

async fn failure(tunnel: &mut Tunnel) -> Failure {
    match tunnel.next().await.unwrap() {
        Some(Message::Control(Control::Error(failure))) => failure,
        other => panic!("no error: {other:?}"),
    }
}

#[tokio::test]
async fn only_the_asked_agent_opens_a_tunnel_and_it_ends_with_the_session() {
    let world = world().await;
    let node = agent::joined(&world).await;
    let mut session = agent::open(&world, &node, Hello::default()).await.unwrap();
    let relay = format!("{}/{}/exec", node.id, instance());
    assert!(connect(&world, None, &relay).await.is_err());
    assert!(connect(&world, Some(&node.identity), &relay).await.is_err());

    let mut client = exec(&world, &node).await;
    let Some(Msg::TunnelRequest(request)) = session.next().await else { panic!("no request") };
    let id = request.id.to_string();
    assert!(connect(&world, None, &id).await.is_err());
    let mut far = connect(&world, Some(&node.identity), &id).await.unwrap();
    assert!(connect(&world, Some(&node.identity), &id).await.is_err(), "an id works once");
    let data = Data::new(Channel::Input, b"ls");
    client.sender.send(data.clone()).await.unwrap();
    assert_eq!(far.next().await.unwrap(), Some(data.into()));

    drop(session);
    assert!(failure(&mut client).await.detail.contains("disconnected"));
    assert!(far.next().await.is_err());
}
