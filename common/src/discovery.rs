//! The standard gRPC services for reflection (`grpcurl`) and health checks (`grpc_health_probe`, Kubernetes).

use stela_proto::DESCRIPTOR;
use tonic::service::RoutesBuilder;
use tonic_health::ServingStatus;
use tonic_reflection::server::Builder;

/// Adds the health and reflection services. `name` is this server's client-facing service.
pub fn attach(routes: &mut RoutesBuilder, name: &'static str) {
    let (reporter, health) = tonic_health::server::health_reporter();
    // The empty service name, which stands for the whole server, is `Serving` by default.
    tokio::spawn(async move { reporter.set_service_status(name, ServingStatus::Serving).await });
    routes.add_service(health);

    let reflection = || {
        Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTOR)
            .with_service_name(name)
            .with_service_name("grpc.health.v1.Health")
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // The descriptors are compiled in, so building cannot fail at run time. A test checks this.
    if let Ok(v1) = reflection().build_v1()
        && let Ok(v1alpha) = reflection().build_v1alpha()
    {
        routes.add_service(v1).add_service(v1alpha);
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::service::Routes;
    use tonic::transport::{Endpoint, Server};
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

    use super::*;

    #[tokio::test]
    async fn tools_find_the_service_and_its_health() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let mut routes = Routes::builder();
        attach(&mut routes, "stela.tablet.Tablet");
        let server = Server::builder().add_routes(routes.routes());
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

        let channel = Endpoint::from_shared(endpoint).unwrap().connect().await.unwrap();
        let mut health = HealthClient::new(channel.clone());
        for service in ["", "stela.tablet.Tablet"] {
            let request = HealthCheckRequest { service: service.into() };
            let status = health.check(request).await.unwrap().into_inner().status;
            assert_eq!(status, ServingStatus::Serving as i32);
        }

        let mut reflection = ServerReflectionClient::new(channel);
        let list = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let replies = reflection.server_reflection_info(stream::iter([list])).await;
        let reply = replies.unwrap().into_inner().message().await.unwrap().unwrap();
        let Some(MessageResponse::ListServicesResponse(services)) = reply.message_response else {
            panic!("{reply:?}")
        };
        let names: Vec<&str> = services.service.iter().map(|s| s.name.as_str()).collect();
        assert_eq!(names, ["stela.tablet.Tablet", "grpc.health.v1.Health"]);
    }
}
