//! Call policies of services: retries, limits and traffic management.

use weft_proto::v1::{ConfigureServiceRequest, Policy, Service, SplitTarget, Subset};

use super::Services;
use crate::error::Error;

impl Services {
    /// Splits a service's calls between the values of one metadata entry, and returns the updated service.
    ///
    /// The percentages must add up to 100. An empty list removes the split.
    ///
    /// # Errors
    ///
    /// See [`Services::update`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// client.services().split("shop.Cart", "version", &[("v1", 90), ("v2", 10)]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn split(&self, service: &str, name: &str, percentages: &[(&str, u32)]) -> Result<Service, Error> {
        let target = |(value, percent): &(&str, u32)| SplitTarget {
            subset: Some(Subset { metadata: [(name.to_owned(), (*value).to_owned())].into() }),
            percent: *percent,
        };
        let policy = Policy { split: percentages.iter().map(target).collect(), ..Policy::default() };
        self.set_policy(service, policy, &["split"]).await
    }

    /// Changes the policy for `policy.method`, or for the whole service if that is empty, and returns the updated service.
    ///
    /// `fields` names what to replace: a section such as `retry`, one of its fields such as `retry.attempts_max`, or `*`. A named
    /// section that `policy` lacks is removed.
    ///
    /// # Errors
    ///
    /// See [`Services::update`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use weft_sdk::{Policy, RetryPolicy};
    ///
    /// let retry = RetryPolicy { hedge_after_ms: 50, ..RetryPolicy::default() };
    /// let policy = Policy { method: "Get".into(), retry: Some(retry), ..Policy::default() };
    /// client.services().set_policy("shop.Cart", policy, &["retry.hedge_after_ms"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_policy(&self, service: &str, policy: Policy, fields: &[&str]) -> Result<Service, Error> {
        let request = ConfigureServiceRequest {
            service: service.to_owned(),
            policy: Some(policy),
            policy_fields: fields.iter().map(|field| (*field).to_owned()).collect(),
            ..ConfigureServiceRequest::default()
        };
        self.update(request).await
    }

    /// Changes any settings of a service atomically, and returns the updated service.
    ///
    /// An empty `request.namespace` selects the client's namespace.
    ///
    /// # Errors
    ///
    /// - `UnknownService` if the service does not exist and `request.create` is not set.
    /// - `InvalidArgument` if a setting is invalid. The message names the field and the remedy.
    /// - `FailedPrecondition` if a subset has no instances and `request.allow_empty_subsets` is not set.
    pub async fn update(&self, mut request: ConfigureServiceRequest) -> Result<Service, Error> {
        if request.namespace.is_empty() {
            request.namespace = self.client.configured_namespace().to_owned();
        }
        self.send_settings(request).await
    }
}
