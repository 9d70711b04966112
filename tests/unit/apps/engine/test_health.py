"""The health check of a service, from its image's config and its Compose file."""

import msgspec
import pytest

from formation.apps.planning.release import UNKNOWN_IMAGE, Resolved, release_service
from formation.compose.app import load_app
from formation.pack.oci.runtime_config import run_defaults
from formation.pack.oci.schema import Health, RunConfig

SECOND_NS = 10**9


@pytest.mark.parametrize(
    ("of_image", "of_file", "expected"),
    [
        ({}, "{}", ("image", 30, 30, 3, 0)),
        ({"interval": 43_200 * SECOND_NS, "retries": 120}, "{}", ("image", 3600, 30, 100, 0)),
        ({"retries": 7}, "{interval: 2s}", ("image", 2, 30, 7, 0)),
        ({"start_period": 300 * SECOND_NS, "retries": 7}, "{test: [CMD, file], retries: 9}", ("file", 30, 30, 9, 300)),
    ],
)
def test_each_field_comes_from_the_file_or_the_image_or_dockers_defaults(of_image, of_file, expected, tmp_path):
    config = RunConfig(healthcheck=Health(test=["CMD", "image"], **of_image))
    image = {"digest": UNKNOWN_IMAGE, "health": msgspec.to_builtins(run_defaults(config, what="web").health)}
    (tmp_path / "compose.yaml").write_text(f"services: {{web: {{image: web, healthcheck: {of_file}}}}}")
    (service,) = load_app((), directory=tmp_path, name="shop", environ={}).services
    check = release_service(service, Resolved(image=image)).spec.health
    assert (*check.command, check.interval_s, check.timeout_s, check.retries, check.start_period_s) == expected
