"""A value arrives equal or the user is told, however its task is declared, submitted and run."""

import pytest
from django.http import QueryDict
from django.utils import translation

from buquet import InvalidPayload, LossyValueWarning
from tests.contract.ways import RUN, over

IN_CODE = ("single", "many", "name", "commit", "outbox", "schedule")
PATCH = """
from pydantic import BaseModel, Field

class Patch(BaseModel):
    total: int = Field(0, serialization_alias="totalCents")
    active: bool = True
"""
FORM = "from django.utils.datastructures import MultiValueDict"


def round_trip_a_partial_update(app):
    app.deploy(above=PATCH, parameters="n: Patch", returns=" -> Patch")

    [task] = app.run(app.submit({"n": app.module.Patch(total=700)}))

    assert task.input["n"] == task.output == {"totalCents": 700, "active": True}
    assert type(task.input["n"]) is type(task.output) is dict
    assert app.function.result(task).model_dump(exclude_unset=True) == {"total": 700}


@over(("registry", "site", "flask"), IN_CODE)
@pytest.mark.no_wine
def test_unset_fields_stay_unset_however_they_are_submitted(app):
    round_trip_a_partial_update(app)


@over(["registry"], ["single"], RUN)
@pytest.mark.no_wine
def test_unset_fields_stay_unset_however_they_are_run(app):
    round_trip_a_partial_update(app)


@over(submit=IN_CODE)
def test_a_lazy_string_is_translated_and_a_form_with_repeated_values_is_refused(app):
    app.deploy()
    yes = translation.gettext_lazy("Yes")

    with pytest.raises(InvalidPayload, match=r"n\[.\]\.tags has several values"):
        app.submit({"n": [1, QueryDict("tags=red&tags=blue&name=A")]})
    with translation.override("de"):
        task = app.submit({"n": [{yes: yes}, QueryDict("tags=blue&name=A")]})

    assert app.run(task)[0].output == [{"Ja": "Ja"}, {"tags": "blue", "name": "A"}]


SIX_TYPES = """
from datetime import UTC, datetime, time as clock_time
from decimal import Decimal

VALUES = [UUID(int=7), datetime(2030, 1, 31, tzinfo=UTC), date(2030, 1, 31), clock_time(9)]
VALUES += [Decimal("1.50"), b"\\xff", {"id": UUID(int=7), "text": str(UUID(int=7))}]
"""


def pass_values_without_an_annotation(app):
    app.deploy("return repr(n)", above=SIX_TYPES, parameters="n")
    values = app.module.VALUES

    if app.keeps("a UUID needs no annotation"):
        assert app.run(app.submit({"n": values}))[0].output == repr(values)
    else:
        with pytest.raises((InvalidPayload, TypeError), match="UUID"):
            app.submit({"n": values})


@over(submit=IN_CODE)
def test_standard_types_need_no_annotation_however_they_are_submitted(app):
    pass_values_without_an_annotation(app)


@over(["registry"], ["single"], RUN)
def test_standard_types_need_no_annotation_however_they_are_run(app):
    pass_values_without_an_annotation(app)


@over(["django"], ["name"])
def test_a_call_by_name_converts_nothing_for_a_function_of_django(app):
    app.deploy(parameters="n: date")

    with pytest.raises(InvalidPayload, match="is of type date"):
        app.submit({"n": app.module.date(2030, 1, 31)})


@over(("registry", "django"), ["single"], RUN)
def test_lossy_result_is_logged_if_warnings_are_errors(app, caplog):
    app.deploy("return MultiValueDict({'tags': [1, 2]})", above=FORM)

    assert app.run(app.submit())[0].result() == {"tags": 2}
    assert caplog.text.count("LossyValueWarning: job: output.tags has several values") == 1


COUNTS = """
from collections import defaultdict

class Bag(list): ...

@dataclass
class Tally:
    bags: list[Bag]
"""


@over(("registry", "site", "flask"), IN_CODE)
def test_container_subclass_arriving_as_base_type_warns_as_lossy(app, caplog):
    parameters = "n: defaultdict[str, int], m: Tally, plain: dict"
    app.deploy(
        "return defaultdict(int)", above=COUNTS, parameters=parameters, returns=" -> defaultdict"
    )
    counts, tally = app.module.defaultdict(int, a=1), app.module.Tally([app.module.Bag()])

    with pytest.warns(LossyValueWarning) as told:
        task = app.submit({"n": counts, "m": tally, "plain": counts})
    app.run(task)

    assert [str(each.message).rpartition("input")[2] for each in told] == [
        ".n is of type defaultdict, but arrives as dict: annotate it so.",
        ".m.bags[*] is of type Bag, but arrives as list: annotate it so.",
    ]
    assert "output is of type defaultdict" in caplog.text


@over(submit=["single"])
def test_a_lazy_result_is_translated_in_the_language_that_middleware_sets(app):
    app.deploy("return [gettext_lazy('Yes')]", above="from django.utils.translation import *")
    app.worker.middleware(lambda _: translation.override("de"))

    assert app.run(app.submit())[0].output == ["Ja"]
