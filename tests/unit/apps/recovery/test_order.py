from formation.apps.recovery.order import Outline, in_working_order


def app(name, *words, serves_dns=False):
    return Outline(names=frozenset([name]), words=frozenset(words), serves_dns=serves_dns)


def test_dns_comes_first_and_each_app_after_those_that_it_names():
    apps = {
        "blog": app("ghost", "authelia", "postgres"),
        "login": app("authelia", "postgres"),
        "store": app("postgres"),
        "world": app("pihole", serves_dns=True),
    }
    assert in_working_order(apps) == ["world", "store", "login", "blog"]


def test_of_apps_that_name_each_other_the_most_named_comes_first():
    apps = {"blog": app("ghost", "postgres"), "feeds": app("miniflux", "postgres"), "store": app("postgres", "ghost")}
    assert in_working_order(apps) == ["store", "blog", "feeds"]
