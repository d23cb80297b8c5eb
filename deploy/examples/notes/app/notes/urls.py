"""The HTTP API. It has no authentication, so do not store anything private."""

from django.http import FileResponse, HttpResponse, JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path

from notes.models import Note


def notes(request):
    """Add a note on POST, and otherwise list all notes."""
    if request.method == "POST":
        note = Note.objects.create(title=request.POST["title"], attachment=request.FILES["file"])
        return JsonResponse({"id": note.id}, status=201)
    return JsonResponse({"notes": list(Note.objects.order_by("id").values())})


def attachment(_request, number):
    """Download the file of a note."""
    return FileResponse(get_object_or_404(Note, id=number).attachment, as_attachment=True)


urlpatterns = [
    path("notes", notes),
    path("notes/<int:number>/file", attachment),
    path("health", lambda _request: HttpResponse("ok")),
]
