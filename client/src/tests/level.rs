//! Tests requests to a nameserver at format level 3, which knows neither zones nor quotas.

use super::*;

#[tokio::test]
async fn methods_that_an_old_nameserver_lacks_fail_with_level_too_low() {
    let server = Nameserver::start(Metadata::default());
    let admin = Client::connect(server.endpoint.as_str()).await.unwrap().admin();
    for error in [
        admin.show_placement().await.unwrap_err(),
        admin.plan_job("scaleout", &[]).await.unwrap_err(),
        admin.set_quota("db", Some(1), None).await.unwrap_err(),
        admin.show_quotas().await.unwrap_err(),
    ] {
        assert_eq!(error.code, Code::LevelTooLow, "{error}");
        assert!(error.text.contains("upgrade all servers"), "{error}");
    }
}
