//! ApiVersions: reports the APIs and versions that a broker supports.

use crate::field::wire_structs;
use crate::{ApiKey, ErrorCode};

wire_structs! {
    struct ApiVersionsRequest {
        client_software_name: String [3..],
        client_software_version: String [3..],
    }

    struct ApiVersionsResponse {
        error_code: ErrorCode,
        api_keys: Vec<ApiVersion>,
        throttle_time_ms: i32 [1..],
    } tagged {
        0 => supported_features: Vec<SupportedFeature> [3..],
        1 => finalized_features_epoch: i64 [3..] = -1,
        2 => finalized_features: Vec<FinalizedFeature> [3..],
    }

    struct SupportedFeature {
        name: String,
        min_version: i16,
        max_version: i16,
    }

    struct FinalizedFeature {
        name: String,
        max_version_level: i16,
        min_version_level: i16,
    }

    struct ApiVersion {
        api_key: i16,
        min_version: i16,
        max_version: i16,
    }
}

impl ApiVersionsResponse {
    /// Lists every supported API.
    ///
    /// If the request's version is unknown, pass `UNSUPPORTED_VERSION` and encode the response as version 0. The client then
    /// retries with a version from the list.
    pub fn advertised(error_code: ErrorCode) -> Self {
        let api_keys = ApiKey::ALL.iter().map(|api| {
            let (min_version, max_version) = api.versions().into_inner();
            ApiVersion { api_key: api.code(), min_version, max_version }
        });
        Self { error_code, api_keys: api_keys.collect(), ..Self::default() }
    }

    /// Enables one version of a feature. Clients ignore a list of features whose `epoch` is below that of an earlier one.
    pub fn with_feature(mut self, name: &str, version: i16, epoch: i64) -> Self {
        self.supported_features.push(SupportedFeature { name: name.to_owned(), min_version: 1, max_version: version });
        let finalized =
            FinalizedFeature { name: name.to_owned(), max_version_level: version, min_version_level: version };
        self.finalized_features.push(finalized);
        Self { finalized_features_epoch: epoch, ..self }
    }
}
