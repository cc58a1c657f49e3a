//! Topic schemas.

use weft_proto::v1::check_schema_request::What;
use weft_proto::v1::schemas_client::SchemasClient;
use weft_proto::v1::{
    CheckSchemaRequest, Compatibility, DeleteSchemaRequest, DescribeSchemaRequest, Event, ListSchemasRequest, Schema,
    SchemaDefinition, SetSchemaRequest,
};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::Error;

/// Manages the topic schemas in the client's namespace. Created by [`Client::schemas`].
///
/// The node that receives an event validates it. A [`Producer`](crate::Producer) gets an error for each invalid event,
/// and the other events of the batch are stored.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// use weft_sdk::schema_definition::Kind;
/// use weft_sdk::{Compatibility, SchemaDefinition};
///
/// let json = r#"{"type": "object", "required": ["item"]}"#;
/// let definition = SchemaDefinition { kind: Some(Kind::JsonSchema(json.into())) };
/// let schema = client.schemas().set("orders", definition, Compatibility::Backward).await?;
/// println!("version {}", schema.version);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Schemas {
    client: Client,
}

impl Schemas {
    pub(crate) fn new(client: Client) -> Schemas {
        Schemas { client }
    }

    /// Sets a topic's schema, or adds a new version, and returns it as stored.
    ///
    /// `compatibility` is the required compatibility with the previous version. `Unspecified` keeps the topic's current
    /// mode, or selects `Backward` for its first schema.
    ///
    /// # Errors
    ///
    /// - `InvalidArgument` if the definition is not a valid schema.
    /// - `SchemaMismatch` if it is incompatible with the previous version.
    /// - `FailedPrecondition` if another client set a schema concurrently.
    /// - `UnknownTopic` if the topic does not exist.
    pub async fn set(
        &self,
        topic: &str,
        definition: SchemaDefinition,
        compatibility: Compatibility,
    ) -> Result<Schema, Error> {
        let (topic, namespace) = self.named(topic);
        let definition = Some(definition);
        let compatibility = compatibility.into();
        self.send(SetSchemaRequest { topic, namespace, definition, compatibility, restored: false }).await
    }

    /// Adds a schema version from a backup, without a compatibility check. For a cluster administrator, the limits on patterns and
    /// names do not apply, because the backup may predate them.
    ///
    /// # Errors
    ///
    /// As for [`set`](Self::set).
    pub async fn restore(&self, topic: &str, definition: SchemaDefinition) -> Result<Schema, Error> {
        let (topic, namespace) = self.named(topic);
        let definition = Some(definition);
        let compatibility = Compatibility::None.into();
        self.send(SetSchemaRequest { topic, namespace, definition, compatibility, restored: true }).await
    }

    async fn send(&self, request: SetSchemaRequest) -> Result<Schema, Error> {
        self.client
            .rpc("set a schema", request, |channel, request| async move {
                SchemasClient::new(channel).set_schema(request).await
            })
            .await
    }

    /// Lists the latest schema of each topic that has one, sorted by topic and without definitions.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn list(&self) -> Result<Vec<Schema>, Error> {
        let request =
            ListSchemasRequest { namespace: self.client.configured_namespace().to_owned(), ..Default::default() };
        let response = self
            .client
            .rpc("list schemas", request, |channel, request| async move {
                SchemasClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_schemas(request).await
            })
            .await?;
        Ok(response.schemas)
    }

    /// Returns one version of a topic's schema, or the latest with `None`.
    ///
    /// # Errors
    ///
    /// `NotFound` if the schema or version does not exist.
    pub async fn describe(&self, topic: &str, version: Option<u32>) -> Result<Schema, Error> {
        let (topic, namespace) = self.named(topic);
        let request = DescribeSchemaRequest { topic, namespace, version: version.unwrap_or(0) };
        self.client
            .rpc("describe a schema", request, |channel, request| async move {
                SchemasClient::new(channel).describe_schema(request).await
            })
            .await
    }

    /// Deletes all versions of a topic's schema.
    ///
    /// # Errors
    ///
    /// `NotFound` if the topic has no schema.
    pub async fn delete(&self, topic: &str) -> Result<(), Error> {
        let (topic, namespace) = self.named(topic);
        self.client
            .rpc_once("delete a schema", DeleteSchemaRequest { topic, namespace }, |channel, request| async move {
                SchemasClient::new(channel).delete_schema(request).await
            })
            .await
            .map(drop)
    }

    /// Validates an event without publishing it. Returns the schema version used, or 0 if the topic has no schema.
    ///
    /// # Errors
    ///
    /// `SchemaMismatch` if the event violates the schema. The message gives the location.
    pub async fn check(&self, topic: &str, event: Event) -> Result<u32, Error> {
        self.send_check(topic, What::Event(event), Compatibility::Unspecified).await
    }

    /// Checks whether [`Schemas::set`] would accept a schema. Returns the current version, or 0 if there is none.
    ///
    /// # Errors
    ///
    /// See [`Schemas::set`].
    pub async fn check_next(
        &self,
        topic: &str,
        definition: SchemaDefinition,
        compatibility: Compatibility,
    ) -> Result<u32, Error> {
        self.send_check(topic, What::Definition(definition), compatibility).await
    }

    async fn send_check(&self, topic: &str, what: What, compatibility: Compatibility) -> Result<u32, Error> {
        let (topic, namespace) = self.named(topic);
        let request = CheckSchemaRequest { topic, namespace, what: Some(what), compatibility: compatibility.into() };
        let response = self
            .client
            .rpc("check a schema", request, |channel, request| async move {
                SchemasClient::new(channel).check_schema(request).await
            })
            .await?;
        Ok(response.version)
    }

    /// The names of a topic and of its namespace.
    fn named(&self, topic: &str) -> (String, String) {
        (topic.to_owned(), self.client.configured_namespace().to_owned())
    }
}
