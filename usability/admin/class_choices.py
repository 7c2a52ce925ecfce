"""Form fields for choosing classes. They show the school, because a district has many classes of one name."""

from django import forms

from usability.models import Classroom

CLASSES = Classroom.objects.select_related("school").order_by("name", "school__name")


def label_of(classroom: Classroom) -> str:
    """Return the names of the class and its school."""
    return f"{classroom.name} ({classroom.school.name})"


class ClassChoice(forms.ModelChoiceField):
    """One class out of a subset of `CLASSES`."""

    def label_from_instance(self, obj: Classroom) -> str:
        """Name the school too."""
        return label_of(obj)


class ClassChoices(ClassChoice, forms.ModelMultipleChoiceField):
    """Several classes out of a subset of `CLASSES`."""
