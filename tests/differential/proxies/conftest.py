from collections.abc import Iterator

import pytest

from tests.differential.proxies.comparison import Comparison
from tests.differential.proxies.deployments import Lab
from tests.integration.agents.affinity.harness import Site
from tests.support.cluster import Cluster


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with Cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster, Site(tmp_path_factory.mktemp("site")) as site:
        cluster.start()
        yield Lab(site, cluster.endpoints())


@pytest.fixture
def site(lab: Lab, request: pytest.FixtureRequest) -> Comparison:
    """The site that the test defines, in one of its module's variants."""
    return Comparison(lab, request.param, request.module.SITES, request.function.__name__)
