"""Validates a node's OpenAPI document with openapi-spec-validator, and checks that it describes credentials and responses."""

import argparse
import copy
import json
import urllib.request

from cases import run_cases
from openapi_spec_validator import OpenAPIV31SpecValidator


def errors_of(document):
    return [error.message for error in OpenAPIV31SpecValidator(document).iter_errors()]


def openapi_passes_the_validator(document):
    assert not errors_of(document), errors_of(document)
    operation = document["paths"]["/v1/openapi.json"]
    duplicated = {**document, "paths": {"/a": operation, "/b": copy.deepcopy(operation)}, "components": {}}
    assert errors_of(duplicated), "the validator accepts a duplicate operation ID"


def openapi_describes_credentials(document):
    schemes = document["components"]["securitySchemes"]
    assert any(scheme.get("scheme") == "bearer" for scheme in schemes.values()), schemes
    operations = [operation for path in document["paths"].values() for operation in path.values()]
    used = {name for scope in [document, *operations] for choice in scope.get("security", []) for name in choice}
    assert used == set(schemes), used


def openapi_types_every_json_response(document):
    # These return the document itself, and the messages of a user's service.
    exempt = {"GetOpenApi", "Call"}
    untyped = [
        operation["operationId"]
        for path in document["paths"].values()
        for operation in path.values()
        for response in operation["responses"].values()
        for media_type, content in response.get("content", {}).items()
        if media_type.endswith("json") and "$ref" not in json.dumps(content)
    ]
    assert set(untyped) <= exempt, untyped


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--server", required=True)
    with urllib.request.urlopen(f"http://{parser.parse_args().server}/v1/openapi.json", timeout=120) as response:
        document = json.load(response)
    run_cases([openapi_passes_the_validator, openapi_describes_credentials, openapi_types_every_json_response], document)


if __name__ == "__main__":
    main()
