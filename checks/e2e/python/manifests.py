"""Checks what Helm renders: YAML documents on stdin, each against Kubernetes' own schema; unknown fields are wrong too.

Arguments: the version of Kubernetes. Prints a line for each fault, and at the end how many documents were checked.
"""

import sys

import kubernetes_validate
import yaml

# Their controllers bring their own schemas.
FOREIGN = ("cert-manager.io/", "monitoring.coreos.com/")


def main():
    count = 0
    for document in yaml.safe_load_all(sys.stdin):
        if document is None or document["apiVersion"].startswith(FOREIGN):
            continue
        count += 1
        try:
            kubernetes_validate.validate(document, sys.argv[1], strict=True)
        except (kubernetes_validate.ValidationError, kubernetes_validate.SchemaNotFoundError) as fault:
            path = ".".join(str(part) for part in getattr(fault, "path", []))
            print(f"{document['kind']} {document['metadata']['name']}: {path}: {fault.message}")
    print(count)


main()
