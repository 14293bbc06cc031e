//! Stores what nodes report about their volumes.

use palisade_contract::{SessionId, volumes::VolumeReports};
use palisade_proto::agent::{VolumeReport, VolumeReportTaken, volumes_server::Volumes};
use palisade_state::Tx;
use tonic::{Request, Response, Status};

use super::{Service, node_peer};

#[tonic::async_trait]
impl Volumes for Service {
    async fn report(
        &self,
        request: Request<VolumeReport>,
    ) -> Result<Response<VolumeReportTaken>, Status> {
        let ((node, leaf), cx) = (node_peer(&request)?, &self.0.context);
        let Some(reports) = cx.optional_service::<dyn VolumeReports>() else {
            return Err(Status::unimplemented("this binary has no volumes module"));
        };
        let VolumeReport { session_id, json } = request.get_ref();
        let session = SessionId::parse(session_id);
        let session = session.ok_or_else(|| Status::invalid_argument("it names no session"))?;
        let build = |tx: &mut Tx| reports.report(cx, tx, (&node, &session), json);
        self.store_report((&node, &leaf.key), &build).await?;
        Ok(Response::new(VolumeReportTaken {}))
    }
}
