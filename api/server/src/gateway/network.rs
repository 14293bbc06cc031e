//! Stores what nodes report about the cluster network.

use palisade_contract::{Result, feed::NetworkReports};
use palisade_proto::agent::{NetworkReport, NetworkReportTaken, network_server::Network};
use palisade_state::Tx;
use tonic::{Request, Response, Status};

use super::{Service, node_peer};
use crate::rest::Origin;

#[tonic::async_trait]
impl Network for Service {
    async fn report(
        &self,
        request: Request<NetworkReport>,
    ) -> Result<Response<NetworkReportTaken>, Status> {
        let (node, leaf) = node_peer(&request)?;
        let cx = &self.0.context;
        let Some(reports) = cx.optional_service::<dyn NetworkReports>() else {
            return Err(Status::unimplemented("this binary has no network module"));
        };
        let source = request.extensions().get::<Origin>().map(|from| from.0.to_canonical());
        let build = |tx: &mut Tx| reports.report(cx, tx, &node, source, &request.get_ref().json);
        self.store_report((&node, &leaf.key), &build).await?;
        Ok(Response::new(NetworkReportTaken {}))
    }
}
