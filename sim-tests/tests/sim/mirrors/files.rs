//! File IDs on a standby whose topic IDs differ from those of its source.

use http::{Method, Request};

use super::{Site, run};
use crate::uploads::send_slowly;

impl Site {
    /// Creates a topic with one file, which contains the topic's name. Returns the file's ID.
    async fn create_with_file(&self, topic: &str) -> turmoil::Result<String> {
        self.client.topics().create(topic, 1).await?;
        let path = format!("/v1/topics/{topic}/files?name=one");
        let request = Request::builder().method(Method::POST);
        let (_, body) = send_slowly(&self.shared.servers[0], request, &path, topic.as_bytes()).await?;
        let file: serde_json::Value = serde_json::from_slice(&body)?;
        Ok(file["id"].as_str().ok_or_else(|| file.to_string())?.to_owned())
    }

    async fn download(&self, id: &str) -> turmoil::Result<(u16, String)> {
        let (head, body) =
            send_slowly(&self.shared.servers[0], Request::builder(), &format!("/v1/files/{id}"), &[]).await?;
        Ok((head.status.as_u16(), String::from_utf8(body)?))
    }
}

#[test]
fn an_id_returns_its_own_file_or_none() {
    run(2071, 1, |sites| async move {
        let standby = &sites.standby;
        standby.client.topics().create("own", 1).await?;
        let payslip = sites.source.create_with_file("payslips").await?;
        let avatar = sites.source.create_with_file("avatars").await?;
        sites.copy_beside_own_topics().await;
        sites.switch().await?;
        assert_eq!(standby.download(&payslip).await?, (200, "payslips".into()));
        assert_eq!(standby.download(&avatar).await?, (200, "avatars".into()));

        standby.client.topics().delete("avatars").await?;
        assert_eq!(standby.download(&avatar).await?.0, 404);
        Ok(())
    });
}

#[test]
fn an_id_that_both_clusters_have_issued_is_rejected() {
    run(2072, 1, |sites| async move {
        let id = sites.standby.create_with_file("payslips").await?;
        assert_eq!(sites.source.create_with_file("avatars").await?, id);
        sites.copy_beside_own_topics().await;
        sites.switch().await?;

        let (status, body) = sites.standby.download(&id).await?;
        assert!(status >= 400 && body.contains("is ambiguous"), "{status} {body}");
        Ok(())
    });
}
