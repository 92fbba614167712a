<?php

declare(strict_types=1);

namespace Taskd\Internal;

use Throwable;

/**
 * Owns the HTTP response of a call, so that only succeed() can produce a 200.
 *
 * It captures stray output, overrides the status and headers that other code sets, and reports a fatal error or
 * exit(). If other code forces the response out early, it has the status 500 that the front controller has set.
 *
 * @internal
 */
final class Responder
{
    private const FATAL_ERRORS = E_ERROR | E_PARSE | E_CORE_ERROR | E_COMPILE_ERROR | E_USER_ERROR;
    private const RESERVED_BYTES = 512 << 10;
    private const OUTPUT_CHUNK_BYTES = 4096;
    // taskd reads 64 KiB of an error, and keeps the last 16,384 characters of a traceback.
    private const MESSAGE_BYTES = 2048;
    private const TRACE_BYTES = 12288;
    private const OUTPUT_BYTES = 2048;

    private int $status = 500;
    private ?int $contentLength = null;
    private bool $hasResponded = false;
    private bool $isAuthenticated = false;
    private string $outputTail = '';
    private string $reservedMemory; // Freed to report that the memory limit was reached.

    public function __construct()
    {
        $this->reservedMemory = str_repeat(' ', self::RESERVED_BYTES);
        if (ini_get('display_errors')) {
            ini_set('display_errors', '0'); // At the memory limit, PHP would display it without running our callbacks.
        }
        header_register_callback($this->setHeaders(...));
        register_shutdown_function($this->onShutdown(...));
        $this->captureOutput();
    }

    /**
     * Include details in errors from now on. Before that, they may reach any local user, so they are only logged.
     */
    public function markAuthenticated(): void
    {
        $this->isAuthenticated = true;
    }

    public function succeed(string $json): void
    {
        if (headers_sent($file, $line)) {
            $place = $file ? " at $file:$line" : '';
            $message = "The task returned, but had already sent a response$place."
                . ' Remove calls such as flush(), ob_end_flush() and fastcgi_finish_request().';
            $this->report(500, 'ResponseAlreadySent', $message, '');
            return;
        }
        $this->send(200, $json);
    }

    /**
     * Respond with an error whose message is safe to show to any caller.
     */
    public function reject(int $status, string $type, string $message): void
    {
        $this->sendError($status, ['type' => $type, 'message' => $message]);
    }

    public function fail(int $status, Throwable $error): void
    {
        $parts = [];
        for ($cause = $error; $cause !== null; $cause = $cause->getPrevious()) {
            $summary = get_debug_type($cause) . ': ' . self::head($cause->getMessage(), self::MESSAGE_BYTES);
            $parts[] = "$summary in {$cause->getFile()}:{$cause->getLine()}\n{$cause->getTraceAsString()}";
        }
        $bytesPerPart = intdiv(self::TRACE_BYTES, count($parts));
        $parts = array_map(static fn (string $part): string => self::head($part, $bytesPerPart), $parts);
        $this->report($status, get_debug_type($error), $error->getMessage(), implode("\n\nCaused by ", $parts));
    }

    private function onShutdown(): void
    {
        unset($this->reservedMemory);
        if ($this->hasResponded) {
            return;
        }
        $error = error_get_last();
        if ($error !== null && $error['type'] & self::FATAL_ERRORS) {
            $this->report(500, 'FatalError', $error['message'], "in {$error['file']}:{$error['line']}");
        } else {
            $this->report(500, 'Exit', 'The script called exit() or die() before the task returned.', '');
        }
    }

    private function report(int $status, string $type, string $message, string $trace): void
    {
        $message = self::head($message, self::MESSAGE_BYTES) ?: '(no message)';
        if (!$this->isAuthenticated) {
            error_log("taskd: cannot load the service file: $type: $message\n$trace");
            $this->reject(500, 'ServiceNotLoaded', "Cannot load the file in TASKD_SERVICE; see PHP's error log.");
            return;
        }
        if (headers_sent()) { // taskd will see only the output that came first.
            error_log("taskd: the task failed: $type: $message\n$trace");
        }
        $this->closeBuffers();
        if ($this->outputTail !== '') {
            $trace = ltrim("$trace\n\nOutput:\n$this->outputTail");
        }
        $this->sendError($status, ['type' => $type, 'message' => $message, 'traceback' => $trace]);
    }

    /**
     * @param array<string, string> $error
     */
    private function sendError(int $status, array $error): void
    {
        $flags = JSON_THROW_ON_ERROR | JSON_INVALID_UTF8_SUBSTITUTE | JSON_UNESCAPED_SLASHES | JSON_UNESCAPED_UNICODE;
        $this->send($status, json_encode(['error' => $error], $flags));
    }

    private function send(int $status, string $body): void
    {
        $this->closeBuffers();
        if ($this->outputTail !== '') {
            error_log("taskd: the call printed: $this->outputTail");
        }
        $this->hasResponded = true;
        $this->status = $status;
        $this->contentLength = strlen($body);
        if (!headers_sent()) {
            header_register_callback($this->setHeaders(...)); // PHP keeps only one, and the task may have replaced it.
            $this->setHeaders();
        }
        echo $body;
        $this->captureOutput(); // Shutdown functions and destructors may still print.
    }

    private function setHeaders(): void
    {
        header_remove();
        header("HTTP/1.1 $this->status"); // Unlike http_response_code(), this replaces an earlier status line.
        header('Content-Type: application/json');
        if ($this->contentLength !== null) {
            header("Content-Length: $this->contentLength");
        }
    }

    private function captureOutput(): void
    {
        ob_start(function (string $output): string {
            $this->outputTail = substr($this->outputTail . substr($output, -self::OUTPUT_BYTES), -self::OUTPUT_BYTES);
            return '';
        }, self::OUTPUT_CHUNK_BYTES);
    }

    private function closeBuffers(): void
    {
        for ($level = ob_get_level(); $level > 0; $level--) {
            @ob_end_clean();
        }
    }

    private static function head(string $text, int $bytes): string
    {
        return strlen($text) > $bytes ? substr($text, 0, $bytes) . '…' : $text;
    }
}
